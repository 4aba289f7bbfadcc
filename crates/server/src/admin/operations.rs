//! Builds the OpenAPI document of the admin listener. Each function describes one group of endpoints, or adds
//! the parameters that several endpoints share.

use super::buckets::{Reset, Set};
use super::customers::{Batch, PAGE_DEFAULT, PAGE_MAX};
use super::denials::{DenialQuery, ROWS_DEFAULT};
use super::fail_open::{BeginFailOpen, EndFailOpen};
use super::recovery::{EndGaps, GiveBack, SetBack};

use super::regions::{NewRegion, SetUrl};
use super::removals::Removals;
use super::subscriptions::{Restart, TopUp};
use crate::openapi::{Document, JSON, OperationBuilder};
use crate::state::{
    AppliedPolicies, AuditPage, BucketReset, BucketView, CustomerActivity, CustomerErased, CustomerMatches,
    CustomerPage, CustomerState, CustomersChanged, CustomersRemoved, DaemonState, DenialReport,
    FailOpenState, GapsEnded, GivenBack, PauseList, PolicyHistory, PolicyVersion, Readiness, RegionStep,
    RegionsState, TimeSetBack, ToppedUp, UpgradeStep, UsagePage, WithheldList,
};
use quorate_config::customers::Fields;
use schemars::JsonSchema;
use serde_json::{Value, json};
use std::sync::LazyLock;

const ABOUT: &str = "Shows and changes a cluster through any member's `listen.admin`. Ignore fields that you do \
                     not know: answers may gain some. `listen.http` has a document of its own.";
const TOKENS: [(&str, &str); 2] = [
    (
        "admin",
        "The admin token, for changes and for all that may name a tenant. Where there is none, anyone may read, and \
         clients on the daemon's machine may make changes.",
    ),
    ("backOffice", "Good for reading, and for changing customers and their top-ups."),
];
const ABOVE: &str = "Only rows that have used at least this share of their limit, such as `80%`. Without `from` \
                     and `to`, only running windows.";
const LEFT_BELOW: &str = "Only rows with less than this left, after corrections. Without `from` and `to`, only \
                          running windows and prepaid credit.";
const SUM_BY: &str = "Adds up each policy's rows that agree in these keys, such as `customer,model`. `start` keeps \
                      windows apart. Empty gives one sum for each policy.";
const SELECT_BY: &str = "Which windows `from` and `to` select: those that `end` after the one and by the other, which \
                         is the default, those that `start` between them, or all that `overlap` them. Only with \
                         the first two do adjacent ranges add up.";
const RANGE: &str = "See `select_by`. A date or time without an offset is in each policy's time zone.";
const MAX_AT_STAKE: &str = "Accepts that the change puts this many tokens of customers at stake, or `any`. With 0, \
                            the default, a change whose dry run has `money` gets 409.";
const IMPORT: &str = "With any value, the customers are rows of a file. A field then cancels no scheduled change \
                      unless it has a new value, and a row's `scheduled` replaces the customer's.";
const TEXT: &str = "text/plain";
const YAML: &str = "application/yaml";
const INVALID: (u16, &str) = (400, "The request is invalid. `detail` says how to fix it.");
const UNAUTHORIZED: (u16, &str) = (401, "The token is missing or wrong.");
const NO_POLICY: (u16, &str) = (404, "There is no such policy.");
const NO_VERSION: (u16, &str) = (404, "The history does not have this version.");
const NO_CUSTOMER: (u16, &str) = (404, "There is no such customer.");
const OTHER_VERSION: (u16, &str) = (412, "It has changed since the client read it.");
const TOO_LARGE: (u16, &str) = (413, "The body is too large.");
const STEP: &str = "One step. Send the same request again until it is `done`.";

pub static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let mut document = Document::new("Quorate: admin", ABOUT, &TOKENS);
    let sections: [(_, fn(&mut Section<'_>)); 6] = [
        ("daemon", daemon),
        ("policies", policies),
        ("buckets", buckets),
        ("customers", customers),
        ("regions", regions),
        ("recovery", recovery),
    ];
    for (tag, describe) in sections {
        describe(&mut Section { document: &mut document, tag });
    }
    document.into_json()
});

/// Adds operations to the document, all under one OpenAPI tag.
struct Section<'d> {
    document: &'d mut Document,
    tag: &'static str,
}

impl Section<'_> {
    /// Describes an operation that every kind of daemon serves.
    fn shared(&mut self, request: &str, id: &str, summary: &str) -> OperationBuilder<'_> {
        let is_probe = matches!(request, "GET /healthz" | "GET /readyz");
        self.document
            .operation(request, id, summary)
            .with("tags", json!([self.tag]))
            .fails(if is_probe { &[] } else { &[UNAUTHORIZED] })
            .fails(&[
                (403, "The listener does not know the `Host`, or the client may not do this."),
                (504, "No answer in time. A change may have been made."),
            ])
    }

    /// Describes a read that only a region's member (its Raft node) serves.
    fn read(&mut self, request: &str, id: &str, summary: &str) -> OperationBuilder<'_> {
        self.shared(request, id, summary).fails(&[(421, "This daemon is a replica. Ask its member.")])
    }

    /// Describes a change that only a region's member serves.
    fn change(&mut self, request: &str, id: &str, summary: &str) -> OperationBuilder<'_> {
        self.read(request, id, summary)
            .parameter(("header", "Quorate-Operator"), text(), "Names the person behind the change.")
            .fails(&[
                INVALID,
                UNAUTHORIZED,
                (409, "The cluster refuses this in its present state."),
                TOO_LARGE,
                (503, "Nothing was changed. Try again."),
            ])
    }
}

fn daemon(api: &mut Section<'_>) {
    api.shared("GET /healthz", "getHealth", "Liveness").answers_text(TEXT, "The daemon runs.");
    api.shared("GET /readyz", "getReadiness", "Readiness")
        .parameter(("query", "quorum"), text(), "With `1`, a daemon that can get no leases is not ready.")
        .parameter(
            ("query", "serving"),
            text(),
            "With `1`, a daemon that has started stays ready without Redis or a quorum.",
        )
        .answers::<Readiness>(200, "Ready.")
        .answers::<Readiness>(503, "Not ready.");
    api.shared("GET /metrics", "getMetrics", "Metrics")
        .answers_text("application/openmetrics-text", "In Prometheus's format if only that is accepted.")
        .answers_text(TEXT, "");
    api.shared("GET /v1/log-filter", "getLogFilter", "Get the log filter").answers_text(TEXT, "The filter.");
    api.shared("PUT /v1/log-filter", "setLogFilter", "Override the log filter until SIGHUP or a restart")
        .takes_as((TEXT, text()), "warn,quorate::raft=info".into())
        .answers_text(TEXT, "The new filter.")
        .fails(&[INVALID, UNAUTHORIZED, TOO_LARGE]);
    api.shared("GET /v1/openapi.json", "getOpenApi", "Get this document").answers_as(
        200,
        "This document.",
        (JSON, json!({ "type": "object" })),
    );
    api.read("GET /v1/state", "getState", "Get all that the console shows")
        .answers::<DaemonState>(200, "The cluster, as this member sees it.")
        .fails(&[(503, "The daemon waits to be added to the cluster.")]);
    api.read("GET /v1/events", "streamEvents", "Follow the state and the events")
        .parameter(("header", "Last-Event-ID"), text(), "Resumes after this message.")
        .answers_as(
            200,
            "An endless stream: the state, its merge patches, and events.",
            ("text/event-stream", json!({})),
        )
        .fails(&[(503, "Too many streams are open.")]);
}

fn policies(api: &mut Section<'_>) {
    let description = "A policy file. `quorate schema policies` prints its whole schema.";
    let file = json!({ "type": "object", "description": description });
    let example = json!({ "policies": [
        { "name": "tenants", "domain": "api", "match": [{ "key": "tenant" }], "limit": { "rate": "10/s" }, "mode": "strict" },
    ] });
    api.read("GET /v1/policies", "getPolicies", "Get the policies")
        .answers_as(200, "The policies in force.", (YAML, file.clone()))
        .sends(200, ("ETag", "string"), "Their version.");
    describe_policy_change(
        api.change("PUT /v1/policies", "setPolicies", "Replace all policies").takes_as((YAML, file), example),
    );
    api.read("GET /v1/policies/history", "listPolicyChanges", "List the recorded changes")
        .answers::<PolicyHistory>(200, "The history.");
    of_version(api.read("GET /v1/policies/history/{version}", "getPolicyVersion", "Get one version"))
        .answers::<PolicyVersion>(200, "Its policies and changes.");
    describe_policy_change(of_version(api.change(
        "POST /v1/policies/rollback/{version}",
        "rollBackPolicies",
        "Restore a version",
    )));
}

/// Adds the path parameter `version`, which names a version of the policies.
fn of_version(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    let version = json!({ "type": "integer", "format": "int64", "minimum": 0 });
    operation.parameter(("path", "version"), version, "From the history.").fails(&[INVALID, NO_VERSION])
}

fn describe_policy_change(operation: OperationBuilder<'_>) {
    if_match(with_max_at_stake(operation))
        .answers::<AppliedPolicies>(200, "Applied, in force already, or only checked in a dry run.")
        .sends(200, ("ETag", "string"), "The answer's `version`.");
}

fn buckets(api: &mut Section<'_>) {
    of_bucket(api.read("GET /v1/buckets/{policy}", "getBucket", "Show a bucket in every region"))
        .answers::<BucketView>(200, "The bucket.");
    let id = json!({ "type": "string", "pattern": "^[0-9a-fA-F]{32}$" });
    api.read("GET /v1/buckets/{policy}/{id}", "getBucketById", "Show the bucket with an id")
        .parameter(("path", "policy"), name(), "The policy's name.")
        .parameter(("path", "id"), id.clone(), "The `bucket` of another answer.")
        .answers::<BucketView>(200, "The bucket.")
        .fails(&[INVALID, NO_POLICY]);
    api.read("GET /v1/pauses", "listPauses", "List the buckets that callers have paused")
        .answers::<PauseList>(200, "The pauses.");
    let rows =
        json!({ "type": "integer", "minimum": 1, "maximum": DenialQuery::ROWS_MAX, "default": ROWS_DEFAULT });
    api.read("GET /v1/denials", "listDenials", "List who was denied in the last 14 days, or would have been")
        .parameter(("query", "policy"), name(), "Only this policy's buckets.")
        .parameter(
            ("query", "tenant"),
            text(),
            "Only buckets with this value, or this `key=value`. Repeat it for more.",
        )
        .parameter(("query", "bucket"), id, "Only the bucket with this id.")
        .parameter(("query", "from"), text(), "Only the hours that end after this time.")
        .parameter(("query", "to"), text(), "Only the hours that begin before this time.")
        .parameter(("query", "limit"), rows, "The most buckets.")
        .answers::<DenialReport>(200, "The denials of all regions that answer.")
        .fails(&[INVALID, NO_POLICY]);
    of_bucket(api.change(
        "POST /v1/buckets/{policy}/reset",
        "resetBucket",
        "Refill a bucket in every region",
    ))
    .takes::<Reset>(json!({ "reason": "ticket 7" }))
    .answers::<BucketReset>(200, "Decided.");
    of_bucket(api.change("POST /v1/buckets/{policy}/set", "setBucket", "Set what is left of a bucket"))
        .takes::<Set>(json!({ "left": 50, "reason": "ticket 7" }))
        .answers::<BucketReset>(200, "Decided.");
    of_bucket(api.change(
        "POST /v1/buckets/{policy}/add",
        "topUp",
        "Raise a customer's running quota, or take that back",
    ))
    .takes::<TopUp>(json!({ "amount": 500_000, "id": "invoice-7" }))
    .answers::<ToppedUp>(200, "Added, now or earlier.");
}

/// Adds the parameters that pick one bucket: the policy's name and the values of its keys.
fn of_bucket(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    operation
        .parameter(("path", "policy"), name(), "The policy's name.")
        .parameter(
            ("query", "values"),
            values(),
            "A value for each key that the policy matches: `?tenant=42`.",
        )
        .fails(&[INVALID, UNAUTHORIZED, NO_POLICY])
}

/// Numbers for a dry run, and from a region that lags behind the log.
#[derive(JsonSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only its schema is used")]
enum ChangedCustomer {
    Customer(CustomerState),
    Numbers(CustomersChanged),
}

fn customers(api: &mut Section<'_>) {
    paged(api.read("GET /v1/customers", "listCustomers", "List customers"))
        .parameter(("query", "plan"), text(), "Only those with this plan.")
        .answers::<CustomerPage>(200, "One page.");
    with_reason(api.change("POST /v1/customers", "changeCustomers", "Register or patch many, all or none"))
        .parameter(("header", "Quorate-Import"), text(), IMPORT)
        .takes::<Batch>(json!({ "customers": [{ "name": "acme", "plan": "pro" }] }))
        .answers::<CustomersChanged>(200, "Changed, or only checked in a dry run.");
    with_max_at_stake(api.change(
        "POST /v1/customer-removals",
        "removeCustomers",
        "Remove many, all or none",
    ))
    .takes::<Removals>(json!({ "names": ["acme"] }))
    .answers::<CustomersRemoved>(200, "Removed, or only described in a dry run.");
    let orders = json!({ "type": "string", "enum": ["name", "used", "denied"], "default": "name" });
    paged(api.read("GET /v1/customer-search", "searchCustomers", "Find customers and free users"))
        .parameter(("query", "name"), text(), "Only names with this part, in any case.")
        .parameter(("query", "plan"), text(), "Only those with this plan.")
        .parameter(("query", "sort"), orders, "`used` and `denied` put the largest first.")
        .answers::<CustomerMatches>(200, "One page.");
    with_denial_time_range(api.read("GET /v1/customers/{name}", "getCustomer", "Get a customer"))
        .answers::<CustomerState>(200, "The customer.")
        .sends(200, ("ETag", "string"), "Its revision.");
    for (request, id, summary) in [
        ("PUT /v1/customers/{name}", "setCustomer", "Register a customer, or replace it"),
        ("PATCH /v1/customers/{name}", "patchCustomer", "Change what the body has; null removes it"),
    ] {
        if_match(with_reason(of_customer(api.change(request, id, summary))))
            .parameter(("header", "If-None-Match"), text(), "With `*`, the customer must be new.")
            .takes::<Fields>(json!({ "plan": "pro", "anchor": "2026-03-17" }))
            .answers::<ChangedCustomer>(200, "Changed, or only checked in a dry run.")
            .sends(200, ("ETag", "string"), "Its new revision.");
    }
    if_match(with_reason(of_customer(api.change(
        "DELETE /v1/customers/{name}",
        "removeCustomer",
        "Remove a customer",
    ))))
    .answers::<CustomersChanged>(200, "Removed, or only checked in a dry run.");
    with_denial_time_range(api.read(
        "GET /v1/customers/{name}/activity",
        "getCustomerActivity",
        "Get balances and denials",
    ))
    .answers::<CustomerActivity>(200, "Those of the name, whether or not it is registered.");
    dry_run(of_customer(api.change(
        "POST /v1/customers/{name}/restart",
        "restartCustomer",
        "Begin new windows now",
    )))
    .takes::<Restart>(json!({ "id": "sub-81" }))
    .answers::<CustomerState>(200, "Restarted, now or earlier. After a dry run, the customer as it is.")
    .sends(200, ("ETag", "string"), "Its revision.");
    let id = json!({ "type": "integer", "format": "int64", "minimum": 0 });
    with_reason(of_customer(api.change(
        "POST /v1/customers/{name}/scheduled/{id}/cancel",
        "cancelScheduledChange",
        "Cancel a scheduled change; one that has begun then stays for good",
    )))
    .parameter(("path", "id"), id, "From the customer's `scheduled`.")
    .answers::<CustomersChanged>(200, "`cancelled` is 0 if the change was made or cancelled before.");
    with_max_at_stake(of_customer(api.change(
        "POST /v1/customers/{name}/erase",
        "eraseCustomer",
        "Remove a name and its notes from all that Quorate keeps",
    )))
    .answers::<CustomerErased>(200, "Erased, or only described in a dry run.");
    let format = json!({ "type": "string", "enum": ["json", "csv"] });
    let amount = json!({ "type": "integer", "format": "int64", "minimum": 0 });
    let rule = json!({ "type": "string", "enum": ["end", "start", "overlap"] });
    paged(api.read("GET /v1/usage", "listUsage", "List what buckets have used in each window"))
        .parameter(("query", "policy"), text(), "Only this policy's rows.")
        .parameter(("query", "customer"), text(), "Only this customer's rows.")
        .parameter(("query", "from"), text(), RANGE)
        .parameter(("query", "to"), text(), RANGE)
        .parameter(("query", "above"), text(), ABOVE)
        .parameter(("query", "used.above"), text(), "As `above`, also where a policy has a key of that name.")
        .parameter(("query", "left_below"), amount.clone(), LEFT_BELOW)
        .parameter(("query", "used.left_below"), amount, "As `left_below`, also where that is a key.")
        .parameter(("query", "sum_by"), text(), SUM_BY)
        .parameter(("query", "used.sum_by"), text(), "As `sum_by`, also where that is a key.")
        .parameter(("query", "format"), format, "In place of `Accept`.")
        .parameter(("query", "values"), values(), "Only rows with these values of other keys.")
        .parameter(("query", "select_by"), rule.clone(), SELECT_BY)
        .parameter(("query", "used.select_by"), rule, "As `select_by`, also where that is a key.")
        .answers::<UsagePage>(200, "One page. As CSV without a `limit`, all rows as they were at one moment.")
        .answers_text("text/csv", "")
        .sends(200, ("Link", "string"), "The next page of CSV.")
        .sends(200, ("Usage-Gaps", "integer"), "With CSV, how many `gaps` the JSON has.")
        .sends(200, ("Usage-Stale", "boolean"), "With CSV, present if the JSON has `stale`.")
        .fails(&[NO_POLICY]);
    statements(api.read("GET /v1/statements", "listStatements", "List all customers' credit by month"));
    statements(of_customer(api.read(
        "GET /v1/customers/{name}/statement",
        "getStatement",
        "Get a customer's credit by month",
    )));
    paged(api.read("GET /v1/audit", "auditBooks", "List the buckets whose books do not balance"))
        .parameter(("query", "policy"), text(), "Only this policy's buckets.")
        .parameter(("query", "customer"), text(), "Only this customer's buckets.")
        .answers::<AuditPage>(200, "One page, for which up to `limit` buckets were checked.")
        .fails(&[NO_POLICY, (409, "The policy counts no usage."), (503, "The cluster has no time yet.")]);
}

fn statements(operation: OperationBuilder<'_>) {
    paged(operation)
        .parameter(("query", "policy"), text(), "Only this policy's credit.")
        .parameter(("query", "from"), text(), "The first month, such as 2027-03.")
        .parameter(("query", "to"), text(), "The last month.")
        .parameter(
            ("query", "format"),
            json!({ "type": "string", "enum": ["json", "csv"] }),
            "CSV has all pages.",
        )
        .answers::<crate::state::StatementPage>(200, "The months of up to `limit` balances.")
        .answers_as(200, "Or all of them.", ("text/csv", text()))
        .fails(&[(404, "There is no such customer or policy."), (409, "No such credit has statements.")]);
}

/// Adds a customer's `name`, and the parameters `from` and `to` that select its denied requests.
fn with_denial_time_range(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    of_customer(operation)
        .parameter(("query", "from"), text(), "Denials since this date or time, in place of the last hour.")
        .parameter(("query", "to"), text(), "Denials before this date or time, in place of the last hour.")
}

/// Adds the path parameter `name`, which names a customer.
fn of_customer(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    operation
        .parameter(("path", "name"), Fields::name_schema(), "The value of the policies' `customer_key`.")
        .fails(&[
            INVALID,
            UNAUTHORIZED,
            NO_CUSTOMER,
            (409, "The policies redact their `customer_key` differently."),
        ])
}

fn paged(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    let size = json!({ "type": "integer", "minimum": 1, "maximum": PAGE_MAX, "default": PAGE_DEFAULT });
    operation
        .parameter(("query", "limit"), size, "The most entries of a page.")
        .parameter(("query", "after"), text(), "The `next` of the page before.")
        .fails(&[INVALID, UNAUTHORIZED])
}

fn regions(api: &mut Section<'_>) {
    let url = "https://quorate.sa-east.example:8082";
    api.read("GET /v1/regions", "listRegions", "List the members")
        .answers::<RegionsState>(200, "The members.");
    api.change("POST /v1/regions", "addRegion", "Add a region as a learner")
        .takes::<NewRegion>(json!({ "region": "sa-east", "url": url }))
        .answers::<RegionStep>(200, STEP);
    let promise = "You promise that all of its daemons have stopped for good.";
    of_region(api.change("DELETE /v1/regions/{region}", "removeRegion", "Remove a region")).parameter(
        ("query", "presume_dead"),
        flag(),
        promise,
    );
    of_region(api.change("POST /v1/regions/{region}/set-url", "setRegionUrl", "Change a region's URL"))
        .takes::<SetUrl>(json!({ "url": url }));
    for (action, id, summary) in [
        ("promote", "promoteRegion", "Make a learner a voter"),
        ("demote", "demoteRegion", "Make a voter a learner"),
        ("lead", "makeLeader", "Make a region the leader"),
        ("take-over", "takeOver", "Let this standby take over; you promise that its member has stopped"),
    ] {
        of_region(api.change(&format!("POST /v1/regions/{{region}}/{action}"), id, summary));
    }
}

/// Adds the path parameter `region`, and the response of a membership change.
fn of_region(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    operation
        .parameter(("path", "region"), name(), "The region's name.")
        .answers::<RegionStep>(200, STEP)
        .fails(&[(404, "There is no such region.")])
}

fn recovery(api: &mut Section<'_>) {
    api.read("GET /v1/withheld", "listWithheld", "List what quotas withhold")
        .answers::<WithheldList>(200, "The quotas.");
    dry_run(api.change("POST /v1/withheld/give-back", "giveBack", "Give back what quotas withhold"))
        .takes::<GiveBack>(json!({ "reason": "ticket 7" }))
        .answers::<GivenBack>(200, "Given back, or only listed in a dry run.")
        .fails(&[NO_POLICY]);
    dry_run(api.change("POST /v1/clock/set-back", "setBackTime", "Set cluster time back to the wall clocks"))
        .takes::<SetBack>(json!({ "reason": "ticket 7" }))
        .answers::<TimeSetBack>(200, "Set back, only described in a dry run, or not far ahead.");
    api.change("POST /v1/gaps/end", "endGaps", "End the gaps of replicas that have stopped")
        .takes::<EndGaps>(json!({ "region": "us-east", "reason": "ticket 7" }))
        .answers::<GapsEnded>(200, "The region's gaps have an end.")
        .fails(&[(404, "There is no such region.")]);
    api.read("GET /v1/fail-open", "showFailOpen", "List this region's orders to fail open")
        .answers::<FailOpenState>(200, "The orders.");
    api.change("POST /v1/fail-open", "failOpen", "Let this region decide alone while it is cut off")
        .takes::<BeginFailOpen>(json!({ "seconds": 3600, "reason": "ticket 7" }))
        .answers::<FailOpenState>(200, "The order is in force.")
        .fails(&[NO_POLICY]);
    api.change("POST /v1/fail-open/end", "endFailOpen", "End this region's orders to fail open")
        .takes::<EndFailOpen>(json!({ "reason": "ticket 7" }))
        .answers::<FailOpenState>(200, "The orders that remain.");
    api.change("POST /v1/upgrade/finish", "finishUpgrade", "Turn this release's features on")
        .answers::<UpgradeStep>(200, STEP);
    api.read("GET /v1/snapshot", "saveSnapshot", "Get a copy of the pool")
        .answers_as(200, "A file for `quorate snapshot restore`.", ("application/octet-stream", json!({})))
        .fails(&[UNAUTHORIZED, (503, "Another copy is being made.")]);
}

fn dry_run(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    operation.parameter(("query", "dry_run"), flag(), "Checks the change without making it.")
}

/// Adds the query parameters `reason` and `dry_run`.
fn with_reason(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    dry_run(operation).parameter(("query", "reason"), text(), "Why, for the audit trail.")
}

/// Adds the query parameter `max_at_stake`, along with `reason` and `dry_run`.
fn with_max_at_stake(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    let most = json!({ "type": "string", "pattern": "^(any|[0-9]{1,18})$" });
    with_reason(operation).parameter(("query", "max_at_stake"), most, MAX_AT_STAKE)
}

fn if_match(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    operation
        .parameter(("header", "If-Match"), text(), "The `ETag` that it must still have.")
        .fails(&[OTHER_VERSION])
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn name() -> Value {
    json!({ "type": "string", "minLength": 1 })
}

/// The schema of a boolean query parameter. An empty value means true.
fn flag() -> Value {
    json!({ "type": "string", "enum": ["true", "false", "1", "0", ""] })
}

fn values() -> Value {
    json!({ "type": "object", "additionalProperties": text() })
}
