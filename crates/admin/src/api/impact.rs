//! Estimates which tenants a changed limit would deny, for the dry run of a policy change.
//!
//! The estimate replays the [recent demand](crate::overview::demand) of each region's busiest buckets, and
//! reads the usage rows. Both come from the *source*: a policy in force that counts the same requests as the
//! changed one. It may be the changed policy itself.

mod replay;

use super::differences::{Differences, uses_same_buckets};
use super::proposal::blocking;
use super::usage::buckets_by_policy;
use crate::Admin;
use crate::overview::demand::{BucketDemand, KEPT_FOR, RegionDemand};
use crate::status::bucket::ask_peers;
use quorate_clock as clock;
use quorate_pool::{MemberPhase, Usage, UsageRow};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Customers;
use quorate_quota::limit::{Algorithm, Limit};
use quorate_quota::policy::{Mode, Policy, STANDBY_SUFFIX};
use quorate_server::admin::ApplyError;
use quorate_server::state::{Impact, StatusQuery};
use replay::ReplayOutcome;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most changed policies that get an estimate in one dry run. Each estimate may read all usage rows of
/// its policy.
const ESTIMATES_MAX: usize = 32;
const EXAMPLES_MAX: usize = 3;

/// One policy's change from `old` to `new`. The `source` is the policy in force whose recorded demand is
/// replayed against `new`.
struct ImpactQuery {
    old: Option<Policy>,
    new: Policy,
    source: Policy,
}

/// The tenants' recent demand, plans and usage, gathered from all regions at the cluster time `now`.
#[derive(Default)]
struct TenantData {
    /// The recent demand of each tenant, added up over the regions.
    demand: BTreeMap<BucketId, BucketDemand>,
    /// The longest time for which any region has recorded demand.
    observed: Micros,
    missing_regions: Vec<String>,
    customer_map: Customers,
    usage: Usage,
    now: Micros,
}

/// Estimates whom each of the changed policies in `differences` would deny. The results are in the same
/// order.
pub(super) async fn of_changes(
    admin: &Admin,
    in_force: &[Arc<Policy>],
    differences: &Differences<'_>,
) -> Result<Vec<Option<Impact>>, ApplyError> {
    let (mut impacts, mut queries) = (Vec::new(), Vec::new());
    for (at, &(old, new)) in differences.0.iter().enumerate() {
        let new = new
            .filter(|new| new.limit.amount().is_some() && old.is_none_or(|old| may_change_denials(old, new)));
        let query = new.map(|new| match queries.len() < ESTIMATES_MAX {
            true => ImpactQuery::of(old, new, in_force),
            false => Err("a dry run estimates that for only so many policies"),
        });
        impacts.push(match query {
            Some(Ok(query)) => {
                queries.push((at, query));
                None
            }
            Some(Err(why)) => Some(unknown(why)),
            None => None,
        });
    }
    if queries.is_empty() {
        return Ok(impacts);
    }
    let sources = queries.iter().map(|(_, query)| query.source.name.to_string());
    let tenant_data = TenantData::gather(admin, sources.collect()).await;
    let answer = move || {
        let reads_usage = queries.iter().any(|(_, query)| query.reads_usage());
        let counted = buckets_by_policy(tenant_data.usage.rows(None, None).take_while(|_| reads_usage));
        for (at, query) in queries {
            let counted = counted.get(&*query.source.name).filter(|_| query.reads_usage());
            impacts[at] = Some(tenant_data.impact(&query, counted.map_or(&[], Vec::as_slice)));
        }
        Ok(impacts)
    };
    blocking(answer).await
}

/// Whether the change can alter who is denied, in a healthy region.
fn may_change_denials(old: &Policy, new: &Policy) -> bool {
    (&old.limit, &old.plans, old.shadow) != (&new.limit, &new.plans, new.shadow) || !charges_alike(old, new)
}

/// Whether both policies charge the same requests the same costs, and divide them among buckets alike.
fn charges_alike(one: &Policy, other: &Policy) -> bool {
    (&one.domain, &one.matches, &one.cost) == (&other.domain, &other.matches, &other.cost)
        && one.scope().charges_like(other.scope())
}

fn unknown(why: &str) -> Impact {
    Impact { text: format!("whom it would deny is not known: {why}"), ..Impact::default() }
}

impl ImpactQuery {
    /// Finds a policy in force that counts the same requests as `new`. Fails with the reason why no estimate
    /// is possible.
    fn of(old: Option<&Policy>, new: &Policy, in_force: &[Arc<Policy>]) -> Result<Self, &'static str> {
        if new.permits().is_some() {
            return Err("nothing records how many permits a tenant holds at once");
        }
        if new.is_prepaid() {
            return Err("that depends on each customer's credit");
        }
        let shows_demand = |source: &&Policy| {
            // Prepaid credit cannot be the source, since it sees only the requests that no quota pays for.
            // The source also needs the same `customer_key`, since only then does a bucket's id identify the
            // customer.
            let is_metered = source.limit.amount().is_some() && !source.is_prepaid();
            let has_customers = new.customer_key().is_none_or(|key| source.customer_key() == Some(key));
            is_metered && has_customers && charges_alike(source, new)
        };
        let source = old.into_iter().chain(in_force.iter().map(|policy| &**policy)).find(shows_demand);
        let source =
            source.ok_or("no limit in force counts these requests; `shadow: true` would find out")?;
        Ok(Self { old: old.cloned(), new: new.clone(), source: source.clone() })
    }

    /// Whether the new quota keeps what its tenants have used in the running windows.
    fn keeps_counts(&self) -> bool {
        let is_fixed = matches!(self.new.limit, Limit::Quota(of) if of.algorithm == Algorithm::FixedWindow);
        is_fixed && self.source.name == self.new.name && uses_same_buckets(&self.source, &self.new)
    }

    fn reads_usage(&self) -> bool {
        self.keeps_counts() && self.source.keeps_usage.is_some()
    }
}

impl TenantData {
    async fn gather(admin: &Admin, policies: Vec<String>) -> Self {
        let mine = admin.overview.demand(&policies);
        let mut answers = ask_peers::<RegionDemand>(admin, &StatusQuery::Demand { policies }).await;
        answers.insert(admin.config().region.clone(), mine);
        let has_answered = |region: &str| {
            answers.keys().any(|node| node.strip_suffix(STANDBY_SUFFIX).unwrap_or(node) == region)
        };
        let now = admin.core().time().now().unwrap_or_else(clock::wall);
        let mut tenant_data = {
            let pool = admin.raft().pool();
            let pool = pool.read();
            let serving = pool.members().filter(|of| of.phase == MemberPhase::Active && !of.witness);
            let missing = serving.filter(|of| !has_answered(&of.name)).map(|of| of.name.to_string());
            let (customer_map, usage) = (pool.customers().clone(), pool.usage().clone());
            Self { missing_regions: missing.collect(), customer_map, usage, now, ..Self::default() }
        };
        answers.into_values().for_each(|answer| tenant_data.add(answer));
        tenant_data
    }

    fn add(&mut self, region: RegionDemand) {
        self.observed = self.observed.max(region.observed);
        for reported in region.buckets {
            let all = self.demand.entry(reported.tenant).or_default();
            let age = |of: &BucketDemand| of.samples.last().map_or(Micros::MAX, |last| last.age);
            if age(&reported) < age(all) {
                (all.bucket, all.remaining) = (reported.bucket, reported.remaining);
            }
            if all.label.is_empty() {
                all.label = reported.label;
            }
            all.policy = reported.policy;
            all.samples.extend(reported.samples);
            all.samples.sort_by_key(|sample| std::cmp::Reverse(sample.age));
        }
    }

    /// Estimates whom one policy change would deny. `counted` has the buckets whose usage rows apply to the
    /// new limit.
    fn impact(&self, query: &ImpactQuery, counted: &[BucketId]) -> Impact {
        let ImpactQuery { old, new, source } = query;
        let mut impact = Impact { missing_regions: self.missing_regions.clone(), ..Impact::default() };
        let enforced = old.as_ref().filter(|old| !old.shadow && charges_alike(old, source));
        let mut count = |bucket: BucketId, samples: &[_], used: Option<u64>, label: &dyn Fn() -> String| {
            let outcome = |policy: &Policy| {
                let window = |age| self.customer_map.window_at(policy, bucket, self.now - age);
                replay::outcome(&self.limit(policy, bucket), samples, used, window)
            };
            impact.tenants += 1;
            impact.denied_before +=
                u64::from(enforced.is_some_and(|old| outcome(old) == ReplayOutcome::Denied));
            match outcome(new) {
                ReplayOutcome::Fits => return,
                ReplayOutcome::DeniedLater => impact.denied_later += 1,
                ReplayOutcome::Denied => impact.denied += 1,
            }
            if impact.examples.len() < EXAMPLES_MAX {
                impact
                    .examples
                    .extend(Some(label().replace(char::is_control, " ")).filter(|label| !label.is_empty()));
            }
        };
        let busy = self.demand.values().filter(|of| *of.policy == *source.name);
        let mut busy: BTreeMap<_, _> = busy.map(|of| (of.bucket, of)).collect();
        let rows = counted.iter().filter_map(|bucket| self.usage.row(*bucket));
        for row in rows.filter(|row| row.used > 0 && self.is_running(source, row)) {
            let samples = busy.remove(&row.bucket).map_or(&[][..], |of| &of.samples);
            count(row.bucket, samples, Some(row.used.unsigned_abs()), &|| {
                Vec::from_iter(row.values.entries().map(|(key, value)| format!("{key}={value}"))).join(", ")
            });
        }
        for (bucket, of) in busy {
            let used = self.used(source, bucket, of).filter(|_| query.keeps_counts());
            count(bucket, &of.samples, used, &|| of.label.clone());
        }
        Impact { text: self.describe(query, &impact), ..impact }
    }

    /// The limit of one bucket, with its customer's plan and top-ups.
    fn limit(&self, policy: &Policy, bucket: BucketId) -> Limit {
        self.customer_map.limit(policy, bucket).unwrap_or_else(|| policy.limit.clone())
    }

    /// Whether the usage row belongs to the policy's current keys and current window.
    fn is_running(&self, policy: &Policy, row: &UsageRow<'_>) -> bool {
        row.values.entries().map(|(key, _)| key).eq(policy.matches.iter().map(|rule| &*rule.key))
            && self.customer_map.window_at(policy, row.bucket, self.now) == Some(row.period.window)
    }

    /// What a tenant has used of a quota's running window, judging by `remaining` in its last response.
    /// `None` in `split` mode, where `remaining` covers only one region.
    fn used(&self, policy: &Policy, bucket: BucketId, demand: &BucketDemand) -> Option<u64> {
        let (last, window) = (demand.samples.last()?, self.customer_map.window_at(policy, bucket, self.now)?);
        let Limit::Quota(quota) = self.limit(policy, bucket) else { return None };
        let is_current = self.now - last.age - last.span >= window.start;
        let remaining = demand.remaining.filter(|_| is_current && policy.written_mode() != Mode::Split)?;
        Some(quota.quota.saturating_sub(remaining))
    }

    fn describe(&self, query: &ImpactQuery, impact: &Impact) -> String {
        let Impact { tenants, denied, denied_before, denied_later, examples, missing_regions, .. } = impact;
        let ImpactQuery { new, source, .. } = query;
        let time = match self.observed < KEPT_FOR {
            true => format!("{} s", self.observed.ceil_seconds()),
            false => format!("{} minutes", KEPT_FOR.ceil_seconds() / 60),
        };
        let without = match missing_regions.is_empty() {
            true => String::new(),
            false => format!(", without those in {}", missing_regions.join(", ")),
        };
        if *tenants == 0 {
            return unknown(&format!("`{}` has had no requests in the last {time}{without}", source.name))
                .text;
        }
        let verb = match (new.shadow, &new.then) {
            (true, _) => "if it were enforced, it would deny",
            (false, Some(_)) => "it would send to their credit, or deny,",
            (false, None) => "it would deny",
        };
        let plural = if *tenants == 1 { "" } else { "s" };
        let mut text = format!("{verb} {denied} of {tenants} known tenant{plural} ({denied_before} now)");
        text.extend(
            (*denied_later > 0).then(|| format!(", and {denied_later} more if they keep their pace")),
        );
        text.extend((!examples.is_empty()).then(|| format!(", such as {}", examples.join(" and "))));
        let usage = if query.reads_usage() { "the usage of the running windows, and " } else { "" };
        format!(
            "{text}; based on {usage}the requests of the busiest tenants of `{}` in the last {time}{without}",
            source.name
        )
    }
}
