//! Shows and changes registered customers, for the admin API. Changes are committed to the Raft log.
//!
//! A customer's *terms* are its plan, its own limits, its anchor (the date from which its billing windows
//! run) and whether it is suspended. Its *revision* is a number that grows when it changes.

use super::money::{self, CustomerSnapshot};
use super::proposal::{
    APPLIED_TIMEOUT, COMMIT_TIMEOUT, POLL_INTERVAL, apply_error, audit_note, await_applied,
    check_feature_level,
};
use super::search::CustomerDirectory;
use super::usage::UsageSelection;
use super::{activity, customer_history, erasure, known_names, scheduled, subscriptions};
use crate::Admin;
use crate::status::denials;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_config::ValueError;
use quorate_config::customers::{FieldError, Intent, Reader, TermsAndSchedule, has_dates, to_json};
use quorate_config::error::excerpt;
use quorate_pool::{
    CUSTOMERS_MAX, CustomerChange, CustomerRefusal, Op, PolicyOutcome, ScheduledCustomerChanges, SetCustomers,
};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Catalogue, Customer, CustomerId, CustomerTerms, Customers, Plan, Scheduled};
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use quorate_server::admin::{
    ApplyError, AuditQuery, CustomerEdit, CustomerError, CustomerSearch, CustomerSource, EraseRequest,
    Expected, PreparedSearch, ResetError, TimeRange, TopUpRequest, UsageQuery, UsageScan, WriteOptions,
};
use quorate_server::admin::{EditAction, RemovalRequest, StatementQuery, StatementScan};
use quorate_server::state::{
    AuditPage, CustomerActivity, CustomerErased, CustomerPage, CustomerState, CustomersChanged,
    CustomersRemoved, MoneyState, ToppedUp, UnitState, rfc3339,
};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use tokio::time::Instant;

/// The most invalid edits that one answer reports.
const FAULTS_MAX: usize = 100;

/// A copy of the customers, and of the policies with a `customer_key`, as of one Raft log index.
struct CustomerCatalog<'a> {
    customer_map: Customers,
    scheduled: ScheduledCustomerChanges,
    policies: Vec<Arc<Policy>>,
    /// The distinct `customer_key`s of the `policies`. Most clusters have one.
    keys: BTreeSet<Arc<str>>,
    redaction: &'a Redaction,
}

impl<'a> CustomerCatalog<'a> {
    fn of(admin: &'a Admin) -> Self {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let policies =
            pool.policies().filter(|view| view.policy.plans.is_some()).map(|view| Arc::clone(view.policy));
        let policies = Vec::from_iter(policies);
        let plans = policies.iter().filter_map(|policy| policy.plans.as_ref());
        Self {
            keys: plans.map(|plans| Arc::clone(&plans.customer_key)).collect(),
            customer_map: pool.customers().clone(),
            scheduled: pool.scheduled().clone(),
            policies,
            redaction: admin.core().redaction(),
        }
    }

    /// The name under which a customer is stored: a hash if its key is redacted.
    fn stored_name(&self, name: &str) -> Result<String, ApplyError> {
        let mut names: BTreeSet<_> =
            self.keys.iter().map(|key| self.redaction.display_once(key, name)).collect();
        match (names.pop_first(), names.is_empty()) {
            (first, true) => Ok(first.map_or_else(|| name.to_owned(), Into::into)),
            _ => Err(ApplyError::Refused("a redacted `customer_key` differs from another policy's, so a customer would have two names; use the same key in all".into())),
        }
    }

    fn plan_named(&self, name: &str) -> Result<Plan, ApplyError> {
        let catalogue = Catalogue::of(self.policies.iter().map(|policy| &**policy));
        match catalogue.plan_named(name) {
            Some(plan) if !catalogue.plans.contains(&plan) => Err(ApplyError::Invalid(vec![format!(
                "plan: no policy has {}; name one of their `plans`",
                excerpt(&plan)
            )])),
            plan => Ok(plan),
        }
    }

    fn units(&self) -> BTreeMap<String, UnitState> {
        self.policies
            .iter()
            .filter_map(|policy| Some((policy.name.to_string(), UnitState::of(policy)?)))
            .collect()
    }

    fn find(&self, name: &str) -> Option<(&Customer, &CustomerTerms)> {
        let known = self.customer_map.get(CustomerId::of(name)).filter(|known| *known.name == *name)?;
        Some((known, known.terms.as_ref()?))
    }

    /// A registered customer's revision, with its terms and scheduled changes.
    fn terms_and_schedule(&self, name: &str) -> Option<(u64, TermsAndSchedule)> {
        let (known, terms) = self.find(name)?;
        let scheduled = self.scheduled.of(CustomerId::of(name)).map(|noted| noted.scheduled.clone());
        Some((
            known.revision,
            TermsAndSchedule { terms: terms.clone(), scheduled: scheduled.unwrap_or_default() },
        ))
    }

    /// Works out the changes that the `edits` ask for.
    fn plan(&self, admin: &Admin, edits: &[CustomerEdit]) -> Result<PlannedEdits, CustomerError> {
        let catalogue = Catalogue::of(self.policies.iter().map(|policy| &**policy));
        let (pool, now, mut planned) =
            (admin.raft().pool(), admin.core().time().now(), PlannedEdits::default());
        let now = now.or_else(|| Some(pool.read()).and_then(|pool| pool.cluster().time(pool.raft_time())));
        planned.counts.room =
            u64::try_from(CUSTOMERS_MAX.saturating_sub(self.customer_map.size())).unwrap_or(0);
        let (mut faults, mut names) = (Vec::new(), HashSet::new());
        for (index, edit) in edits.iter().enumerate() {
            let name = self.stored_name(&edit.name).map_err(CustomerError::Apply)?;
            let (revision, before) = self.terms_and_schedule(&name).unzip();
            let (revision, mut is_unconditional) = (revision.unwrap_or(0), false);
            match edit.expected {
                Expected::Revision(expected) if expected != revision => {
                    return Err(CustomerError::Changed(revision));
                }
                Expected::Present if before.is_none() => return Err(CustomerError::Apply(unknown(&name))),
                _ => {}
            }
            let next = match &edit.action {
                EditAction::Remove => Ok(None),
                EditAction::Cancel(id) => Ok(before.clone().map(|mut next| {
                    next.scheduled.cancel(*id, &next.terms);
                    next
                })),
                EditAction::Set(fields, _) if now.is_none() && has_dates(fields) => {
                    return Err(CustomerError::Apply(refused(CustomerRefusal::NoTime)));
                }
                EditAction::Set(fields, intent) => {
                    let kept = before.as_ref().filter(|_| *intent != Intent::Replace);
                    let mut base = kept.map(|kept| kept.terms.clone()).unwrap_or_default();
                    if *intent == Intent::Replace && fields.get("anchor").is_none() {
                        // A client that replaces the customer cannot know the anchor that a restart of its
                        // billing windows has set. So keep that anchor.
                        base.anchor = pool.read().anchor_of_restart(CustomerId::of(&name));
                    } else {
                        is_unconditional = *intent == Intent::Replace && edit.expected == Expected::Any;
                    }
                    if *intent == Intent::Import && name != edit.name {
                        planned.counts.redacted.push(name.clone());
                    }
                    let (before, catalogue, now) = (before.as_ref(), &catalogue, now.unwrap_or_default());
                    let period_end =
                        &|terms: &CustomerTerms, wall| pool.read().period_end((&name, terms), now, wall);
                    let reader = Reader { name: &edit.name, before, catalogue, now, period_end };
                    reader.read(base, fields, *intent).map(Some)
                }
            };
            match next {
                Err(fault) => faults.push((index, fault)),
                Ok(_) if !names.insert(name.clone()) => {
                    let error = ValueError::new("is there twice", "give each customer once");
                    faults.push((index, FieldError { path: vec!["name".into()], error }));
                }
                Ok(next) => planned.add(name, (revision, is_unconditional), before, next),
            }
        }
        faults.truncate(FAULTS_MAX);
        if faults.is_empty() { Ok(planned) } else { Err(CustomerError::Invalid(faults)) }
    }

    /// Describes a customer for the admin API, without its history and its limits in force.
    fn state(&self, customer: &Customer, terms: &CustomerTerms) -> CustomerState {
        let noted = self.scheduled.of(CustomerId::of(&customer.name));
        let unit = |name: &str| UnitState::of(self.policies.iter().find(|policy| *policy.name == *name)?);
        let limits = terms.limits.iter().map(|(policy, amount)| (policy.to_string(), to_json(*amount)));
        CustomerState {
            name: customer.name.to_string(),
            plan: terms.plan.as_deref().map(str::to_owned),
            anchor: terms.anchor.map(time_text),
            suspended: terms.is_suspended,
            limits: limits.collect(),
            revision: customer.revision,
            scheduled: noted.map(|noted| scheduled::states(noted, terms, &unit)).unwrap_or_default(),
            ..CustomerState::default()
        }
    }
}

/// The customer changes to propose to the Raft log, and counts of the added, changed and unchanged customers.
#[derive(Default)]
struct PlannedEdits {
    changes: Vec<CustomerChange>,
    scheduled: BTreeMap<CustomerId, Scheduled>,
    counts: CustomersChanged,
}

impl PlannedEdits {
    /// Adds the change of one customer from `before` to `next`. The pool applies the change only if the
    /// customer still has this `revision`. With `is_unconditional`, it replaces the customer at any revision.
    fn add(
        &mut self,
        name: String,
        (revision, is_unconditional): (u64, bool),
        before: Option<TermsAndSchedule>,
        next: Option<TermsAndSchedule>,
    ) {
        *match before {
            None => &mut self.counts.added,
            _ if before == next => &mut self.counts.unchanged,
            Some(_) => &mut self.counts.changed,
        } += 1;
        let (mut before, mut expected) =
            (before.unwrap_or_default(), (!is_unconditional).then_some(revision));
        let (terms, scheduled) = next.map(|next| (next.terms, next.scheduled)).unzip();
        let scheduled = scheduled.unwrap_or_default();
        self.counts.cancelled += before.scheduled.lost_in(&scheduled).count() as u64;
        if let Some(terms) = &terms {
            // The pool itself cancels the scheduled changes that the new terms overrule, so they need not be
            // sent.
            before.scheduled.overrule(&terms.settings(&before.terms, &[]));
            if before.scheduled != scheduled {
                self.scheduled.insert(CustomerId::of(&name), scheduled);
                expected = Some(revision);
            }
        }
        // Propose even a customer that seems unchanged, because this member's copy of the pool may lag.
        self.changes.push(CustomerChange { name, expected, terms });
    }
}

impl CustomerSource for Admin {
    fn customer(&self, name: &str) -> Result<CustomerState, ApplyError> {
        let catalog = CustomerCatalog::of(self);
        let name = catalog.stored_name(name)?;
        let (known, terms) = catalog.find(&name).ok_or_else(|| unknown(&name))?;
        let in_force = |policy: &Arc<Policy>| {
            Some((
                policy.name.to_string(),
                to_json(catalog.customer_map.base_limit(policy, CustomerId::of(&name)).amount()?),
            ))
        };
        let history = customer_history::entries(&self.raft().pool().read(), CustomerId::of(&name));
        Ok(CustomerState {
            in_force: catalog.policies.iter().filter_map(in_force).collect(),
            history,
            ..catalog.state(known, terms)
        })
    }

    fn customers(
        &self,
        plan: Option<&str>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<CustomerPage, ApplyError> {
        let invalid =
            |_| ApplyError::Invalid(vec!["after: is no cursor; send the `next` of the last page".into()]);
        let after =
            after.map(|after| u64::from_str_radix(after, 16).map(CustomerId)).transpose().map_err(invalid)?;
        let catalog = CustomerCatalog::of(self);
        let wanted = plan.map(|name| catalog.plan_named(name)).transpose()?;
        let present = catalog
            .customer_map
            .after(after)
            .filter_map(|(id, known)| Some((id, known, known.terms.as_ref()?)));
        let mut selected =
            present.filter(|(.., terms)| wanted.as_ref().is_none_or(|plan| terms.plan == *plan));
        let page: Vec<_> = selected.by_ref().take(limit).collect();
        let next = selected.next().and(page.last()).map(|(id, ..)| format!("{:016x}", id.0));
        let mut customers: Vec<_> =
            page.into_iter().map(|(_, known, terms)| catalog.state(known, terms)).collect();
        customers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(CustomerPage { customers, next, units: catalog.units() })
    }

    fn search(&self, search: CustomerSearch) -> BoxFuture<'_, PreparedSearch> {
        async move {
            let denied = denials::last_day(self).await;
            let catalog = CustomerCatalog::of(self);
            let plan = search.plan.as_deref().map(|name| catalog.plan_named(name)).transpose();
            let stored = catalog.stored_name(&search.name).unwrap_or_default();
            let directory = CustomerDirectory {
                customer_map: catalog.customer_map,
                usage: self.raft().pool().read().usage().clone(),
                policies: catalog
                    .policies
                    .into_iter()
                    .map(|policy| (Arc::clone(&policy.name), policy))
                    .collect(),
                denied,
                now: self.core().time().now().unwrap_or_default(),
            };
            Box::new(move || Ok(directory.search(&search, &stored, plan?.as_ref()))) as PreparedSearch
        }
        .boxed()
    }

    fn edit(
        &self,
        edits: Vec<CustomerEdit>,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<CustomersChanged, CustomerError>> {
        edit(self, edits, options).boxed()
    }

    fn remove(&self, request: RemovalRequest) -> BoxFuture<'_, Result<CustomersRemoved, ApplyError>> {
        remove(self, request).boxed()
    }

    fn top_up(&self, request: TopUpRequest) -> BoxFuture<'_, Result<ToppedUp, ResetError>> {
        subscriptions::top_up(self, request).boxed()
    }

    fn restart<'a>(
        &'a self,
        name: &'a str,
        id: String,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<bool, ApplyError>> {
        async move {
            let catalog = CustomerCatalog::of(self);
            if !catalog
                .policies
                .iter()
                .any(|policy| policy.window_period().is_some_and(Period::follows_anchors))
            {
                let problem =
                    "no policy with a `customer_key` has a quota per day, week, month, quarter or year";
                return Err(ApplyError::Refused(format!(
                    "{problem}; `quorate bucket reset` refills other limits"
                )));
            }
            subscriptions::restart(self, catalog.stored_name(name)?, id, options).await
        }
        .boxed()
    }

    fn erase(&self, request: EraseRequest) -> BoxFuture<'_, Result<CustomerErased, ApplyError>> {
        async move {
            let stored = CustomerCatalog::of(self).stored_name(&request.name)?;
            erasure::erase(self, &stored, request).await
        }
        .boxed()
    }

    fn activity<'a>(
        &'a self,
        name: &'a str,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<CustomerActivity, ApplyError>> {
        async move {
            let stored = CustomerCatalog::of(self).stored_name(name)?;
            let (activity, id) =
                (activity::gather(self, name, &stored, range).await, CustomerId::of(&stored));
            let pool = self.raft().pool();
            let pool = pool.read();
            let history = customer_history::entries(&pool, id);
            let unknown = history.is_empty()
                && !known_names::is_customer(&pool, id)
                && !known_names::has_called(&activity);
            Ok(CustomerActivity { history, unknown, ..activity })
        }
        .boxed()
    }

    fn audit(&self, query: AuditQuery) -> BoxFuture<'_, Result<AuditPage, ApplyError>> {
        super::audit::page(self, query).boxed()
    }

    fn statements(&self, query: StatementQuery) -> Result<StatementScan, ApplyError> {
        let customer =
            query.customer.as_deref().map(|name| CustomerCatalog::of(self).stored_name(name)).transpose()?;
        super::statements::scan(self, StatementQuery { customer, ..query })
    }

    fn usage(&self, query: UsageQuery) -> Result<Box<dyn UsageScan>, ApplyError> {
        Ok(Box::new(UsageSelection::new(self, query)?))
    }
}

/// Plans and commits the `edits`. If a concurrent change conflicts, plans them again, since they may depend
/// on what it changed.
async fn edit(
    admin: &Admin,
    edits: Vec<CustomerEdit>,
    options: WriteOptions,
) -> Result<CustomersChanged, CustomerError> {
    let (WriteOptions { by, reason, dry_run }, deadline) = (options, Instant::now() + COMMIT_TIMEOUT);
    if let [CustomerEdit { expected: Expected::Revision(revision), .. }] = edits[..] {
        await_revision(admin, revision).await;
    }
    loop {
        let PlannedEdits { changes, scheduled, counts } = CustomerCatalog::of(admin).plan(admin, &edits)?;
        let set = Box::new(SetCustomers { changes, note: audit_note(admin, by.clone(), reason.clone()) });
        let op = Op::SetCustomers { set, scheduled };
        if dry_run || edits.is_empty() {
            check_feature_level(admin, &op).map_err(CustomerError::Apply)?;
            return Ok(CustomersChanged { dry_run, ..counts });
        }
        match commit(admin, op, deadline).await.map_err(CustomerError::Apply)? {
            Ok(_) => {
                quorate_logging::info!(
                    counts.added,
                    counts.changed,
                    by,
                    reason,
                    "customers were changed through the admin listener"
                );
                return Ok(CustomersChanged { redacted: Vec::new(), ..counts });
            }
            Err(CustomerRefusal::Conflict) if Instant::now() + APPLIED_TIMEOUT < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(refusal) => return Err(CustomerError::Apply(refused(refusal))),
        }
    }
}

async fn remove(admin: &Admin, request: RemovalRequest) -> Result<CustomersRemoved, ApplyError> {
    let (RemovalRequest { names, max_at_stake, options }, catalog) = (request, CustomerCatalog::of(admin));
    let mut names = names.iter().map(|name| catalog.stored_name(name)).collect::<Result<BTreeSet<_>, _>>()?;
    names.retain(|name| catalog.find(name).is_some());
    let (snapshot, ids) =
        (CustomerSnapshot::of(admin), Vec::from_iter(names.iter().map(|name| CustomerId::of(name))));
    let money =
        tokio::task::spawn_blocking(move || money::of_removal(&snapshot, &catalog.policies, &ids)).await;
    let money =
        money.map_err(|_| ApplyError::Unavailable("the daemon is stopping; ask another region".into()))?;
    if !options.dry_run && MoneyState::exceed(&money, max_at_stake) {
        let money_at_stake = Vec::from_iter(money.iter().map(|item| &*item.text)).join("; ");
        return Err(ApplyError::Refused(format!(
            "these customers were not removed, because money is at stake: {money_at_stake}. Accept that with --yes or \
             --max-at-stake, or with `max_at_stake` in the API"
        )));
    }
    let removal = |name| CustomerEdit { name, action: EditAction::Remove, expected: Expected::Any };
    match edit(admin, names.into_iter().map(removal).collect(), options).await {
        Ok(CustomersChanged { changed, cancelled, dry_run, .. }) => {
            Ok(CustomersRemoved { removed: changed, cancelled, money, dry_run })
        }
        Err(CustomerError::Apply(error)) => Err(error),
        Err(CustomerError::Invalid(_) | CustomerError::Changed(_)) => Err(refused(CustomerRefusal::Invalid)),
    }
}

/// Commits `op`, and returns once this region's limiter applies it, so that the client's next request sees
/// it. The inner result is true if the operation's id was used before, so that nothing has changed.
pub(super) async fn commit(
    admin: &Admin,
    op: Op,
    deadline: Instant,
) -> Result<Result<bool, CustomerRefusal>, ApplyError> {
    match admin.raft().propose(vec![op], deadline).await.map_err(apply_error)?.policies {
        Some(outcome @ (PolicyOutcome::Customers(Ok(revision)) | PolicyOutcome::Repeated(revision))) => {
            await_revision(admin, revision).await;
            Ok(Ok(matches!(outcome, PolicyOutcome::Repeated(_))))
        }
        Some(PolicyOutcome::Customers(Err(refusal))) => Ok(Err(refusal)),
        _ => Err(ApplyError::Unavailable("the cluster has not been founded yet".into())),
    }
}

/// Waits briefly until this daemon's limiter uses this `revision` of the customers, or a later one.
async fn await_revision(admin: &Admin, revision: u64) {
    let applied = || match admin.core().active() {
        active if active.is_known() => active.customers.customer_map.revision(),
        _ => admin.raft().pool().read().customers().revision(),
    };
    await_applied(|| applied() >= revision).await;
}

/// Converts the pool's refusal of a customer change into an error of the admin API.
pub(super) fn refused(refusal: CustomerRefusal) -> ApplyError {
    use CustomerRefusal::*;
    match refusal {
        NoTime | TooSoon => ApplyError::Unavailable(refusal.to_string()),
        NotAdded(_) | NotDated(_) | NotUndated(_) | TooLarge => {
            ApplyError::Refused(format!("amount: {refusal}"))
        }
        NotPrepaid | NoUsage | DatePassed | TooManyDates => {
            ApplyError::Refused(format!("expires: {refusal}"))
        }
        _ => ApplyError::Refused(refusal.to_string()),
    }
}

/// The error for a name that is no registered customer.
pub(super) fn unknown(name: &str) -> ApplyError {
    ApplyError::NotFound(format!(
        "there is no customer {}; `quorate customers set` registers one",
        excerpt(name)
    ))
}

pub(super) fn time_text(time: Micros) -> String {
    rfc3339(u64::try_from(time.ceil_millis()).unwrap_or(0))
}
