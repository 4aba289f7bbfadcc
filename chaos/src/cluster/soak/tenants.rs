//! Makes the load of a soak from its policies.
//!
//! Policies with the same `match` are a group, since a request is charged to all of them. Each group gets
//! residents and newcomers, who stay well within every limit, and one greedy tenant. Names come back once the
//! limits allow it, so the number of tenants does not hide other growth.

use super::carry::memory_of;
use super::schedule::ROUND_MIN;
use crate::cluster::accounts::charged;
use crate::workload::{Load, Pace, Transport};
use anyhow::{bail, ensure};
use quorate_checks::application::Offer;
use quorate_checks::judge::size_of;
use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
use quorate_quota::customers::{CustomerTerms, limit_of};
use quorate_quota::limit::{Amount, Limit};
use quorate_quota::policy::{Mode, Policy, ValueMatch};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// More would overload one machine.
const GROUPS_MAX: usize = 16;
/// The part of its limit that every tenant but the greedy one uses.
const LAWFUL_PERCENT: i64 = 30;
/// A resident's requests are this far apart, on average. A limit that allows fewer has no residents.
const RESIDENT_GAP: (Micros, Micros) = (Micros::millis(500), Micros::seconds(15));
/// In each round.
const NEWCOMERS: u32 = 24;
/// A newcomer stays away for so many rounds at least, until its leases have ended.
const AWAY_MIN: usize = 3;
/// In a round, the greedy tenant asks each region for these parts of its limit's refill and size.
const GREED_PERCENT: (i64, i64) = (80, 150);
const GREEDY_GAP_MIN: Micros = Micros::millis(200);
/// The balance of a prepaid customer.
const CREDIT: u64 = 1_000_000;
/// The last round may end this long after the soak's duration.
const OVERTIME: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct Tenants {
    groups: Vec<Group>,
    regions: usize,
    /// Why policies get no requests.
    pub notes: Vec<String>,
}

#[derive(Debug, Default)]
pub struct RoundLoad {
    pub loads: Vec<Load>,
    /// Those that are new in this round, as the admin API takes them.
    pub customers: Vec<Value>,
}

#[derive(Debug)]
struct Group {
    /// The tightest first. The bounds are judged by it.
    policies: Vec<Policy>,
    terms: CustomerTerms,
    /// The smallest of its limits.
    size: Tokens,
    lawful_rate: Rate,
}

impl Tenants {
    /// Loads the policies that are `chosen`, or else all.
    pub fn new(
        all: &[Policy],
        chosen: &[String],
        regions: usize,
        duration: Duration,
    ) -> anyhow::Result<Self> {
        let names = Vec::from_iter(all.iter().map(|policy| &*policy.name));
        if let Some(unknown) = chosen.iter().find(|name| !names.contains(&name.as_str())) {
            bail!("--policy {unknown}: there is no such policy; there are {}", names.join(", "));
        }
        let mut tenants = Self { groups: Vec::new(), regions, notes: Vec::new() };
        for policy in all.iter().filter(|p| chosen.is_empty() || chosen.iter().any(|name| *name == *p.name)) {
            if tenants.groups.iter().any(|group| group.policies.contains(policy)) {
                continue;
            }
            match Group::of(policy, all, regions, Micros::from_duration(duration + OVERTIME)) {
                Ok(group) => tenants.groups.push(group),
                Err(why) => tenants.notes.push(format!("`{}` gets no requests: {why}", policy.name)),
            }
        }
        ensure!(
            tenants.groups.len() <= GROUPS_MAX,
            "the policies have over {GROUPS_MAX} different `match`es; choose some with --policy"
        );
        Ok(tenants)
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Leaves the shared buckets to an application, whose ledger must have all that charges them, or all
    /// buckets if it `is_alone`.
    pub fn make_way_for(&mut self, offer: &Offer, is_alone: bool) {
        self.groups
            .retain(|group| !is_alone && !offer.shared().any(|shared| group.policies.contains(shared)));
        self.notes.clone_from(&offer.notes);
    }

    /// `round` counts from 1.
    pub fn load(&self, round: usize, length: Duration) -> RoundLoad {
        let mut all = RoundLoad::default();
        for (number, group) in self.groups.iter().enumerate() {
            let mut maker =
                Maker { group, number, regions: self.regions, round: round - 1, length, all: &mut all };
            maker.residents();
            if group.policies[0].matches.iter().any(|key| is_open(&key.value)) {
                maker.newcomers();
                maker.greedy();
            }
        }
        all
    }
}

/// Whether each of any number of names has a bucket.
fn is_open(value: &ValueMatch) -> bool {
    matches!(value, ValueMatch::Any | ValueMatch::Grouped(_) | ValueMatch::Prefix(_))
}

fn bucket(policy: &Policy, tenant: &str) -> Vec<(String, String)> {
    let value = |matched: &ValueMatch| match matched {
        ValueMatch::Exact(value) => value.to_string(),
        ValueMatch::Any | ValueMatch::Grouped(_) => tenant.to_owned(),
        ValueMatch::Prefix(prefix) | ValueMatch::Shared(prefix) => format!("{prefix}{tenant}"),
        ValueMatch::Network(network) | ValueMatch::SharedNetwork(network) => network.net().addr().to_string(),
    };
    policy.matches.iter().map(|key| (key.key.to_string(), value(&key.value))).collect()
}

fn has_customers(policy: &Policy) -> bool {
    policy.matches.iter().any(|key| Some(&*key.key) == policy.customer_key() && is_open(&key.value))
}

/// What a limit allows each second, if a quota need last no longer than the `run`.
fn rate_of(limit: &Limit, run: Micros) -> Rate {
    match limit {
        Limit::TokenBucket(bucket) => bucket.rate(),
        Limit::Quota(quota) => {
            let lasts = Micros::seconds(quota.per.seconds()).min(run);
            Rate(Tokens::whole(size_of(limit)).mul_div(MICROS_PER_SECOND, lasts.0).0)
        }
        _ => Rate::ZERO,
    }
}

impl Group {
    fn of(policy: &Policy, all: &[Policy], regions: usize, run: Micros) -> Result<Self, &'static str> {
        let mut policies =
            Vec::from_iter(charged(all, &policy.domain, &bucket(policy, "t")).into_iter().cloned());
        if !policies.contains(policy) {
            return Err(match policy.limit {
                Limit::Concurrent(_) => "checks take no permits, so use `quorate-chaos rehearse`",
                Limit::Unlimited | Limit::Exempt => "it has no limit",
                _ => "another policy takes its requests",
            });
        }
        let sold = || policies.iter().filter(|policy| has_customers(policy));
        let mut credit = Vec::from_iter(
            sold().filter(|p| p.is_prepaid()).map(|p| (p.name.clone(), Amount::Quota(CREDIT))),
        );
        credit.sort_by(|a, b| a.0.cmp(&b.0));
        let plan = sold().find_map(|policy| policy.plans.as_ref()?.amounts.keys().next().cloned());
        let terms = CustomerTerms { plan, limits: credit.into(), ..CustomerTerms::default() };
        let limit = |policy: &Policy| limit_of(has_customers(policy).then_some(&terms), policy);
        let whole_size = |policy: &Policy| Tokens::whole(size_of(&limit(policy)));
        // A resident stays in one region, which has only its share of a split limit.
        let parts = |policy: &Policy| if policy.mode == Mode::Split { regions as i64 } else { 1 };
        let size = policies.iter().map(|p| whole_size(p).mul_div(1, parts(p))).min().unwrap_or_default();
        let rates = policies.iter().map(|p| rate_of(&limit(p), run).mul_div(1, parts(p)));
        let lawful_rate = rates.min().unwrap_or_default().percent(LAWFUL_PERCENT);
        if !lawful_rate.is_positive() || !size.is_positive() {
            return Err("a limit of 0 denies them all");
        }
        let in_a_round = |p: &Policy| {
            whole_size(p) + rate_of(&limit(p), Micros::MAX).during(Micros::from_duration(ROUND_MIN))
        };
        policies.sort_by_key(|policy| (policy.shadow, in_a_round(policy)));
        Ok(Self { policies, terms, size, lawful_rate })
    }

    /// The cost of a request and the time between two, for this rate. A request takes at most one of so many
    /// `parts` of the limit.
    fn pace(&self, rate: Rate, gap_min: Micros, parts: i64) -> (u32, Micros) {
        let cost = rate.during(gap_min).ceil_to_whole().min(self.size.mul_div(1, parts)).floor();
        let cost = cost.clamp(1, i32::MAX.into());
        (cost as u32, rate.time_for(Tokens::whole(cost)).unwrap_or(Micros::MAX).max(gap_min))
    }
}

/// Adds one group's tenants to a round's load.
struct Maker<'m> {
    group: &'m Group,
    number: usize,
    regions: usize,
    /// From 0.
    round: usize,
    length: Duration,
    all: &'m mut RoundLoad,
}

impl Maker<'_> {
    /// One that calls every region, and one in each region if tenants have their own buckets.
    fn residents(&mut self) {
        let (cost, gap) = self.group.pace(self.group.lawful_rate, RESIDENT_GAP.0, 20);
        let has_many = self.group.policies[0].matches.iter().any(|key| is_open(&key.value));
        if gap > RESIDENT_GAP.1 && has_many {
            return;
        }
        let everywhere = vec![Pace::Every(gap.mul_div(self.regions as i64, 1).to_duration()); self.regions];
        let roaming = Load { pace: everywhere, cost, ..self.tenant("roaming", 1) };
        self.all.loads.push(roaming);
        for region in (0..self.regions).filter(|_| has_many) {
            let mut load = Load { cost, ..self.tenant(&format!("resident{region}"), 1) };
            load.pace[region] = Pace::Every(gap.to_duration());
            self.all.loads.push(load);
        }
    }

    fn newcomers(&mut self) {
        let away = self.group.lawful_rate.time_for(Tokens::whole(1)).unwrap_or(Micros::MAX);
        // A sliding limit's lease goes back only after its window, and may be lost until then.
        let slides = self.group.policies.iter().filter_map(|policy| policy.slides_over());
        let away = rounds_in(slides.map(|window| window.percent(150)).fold(away, Micros::max)).max(AWAY_MIN);
        for number in 0..NEWCOMERS {
            let region = (number as usize + self.round / away) % self.regions;
            // Groups take turns.
            let at = self.length * (number * GROUPS_MAX as u32 + self.number as u32)
                / (NEWCOMERS * GROUPS_MAX as u32);
            let load = self.tenant(&format!("new{number}"), away).only_once(region, at);
            self.all.loads.push(load);
        }
    }

    /// It has a full bucket when the round begins.
    fn greedy(&mut self) {
        let policy = &self.group.policies[0];
        if policy.shadow {
            return;
        }
        let limit = limit_of(has_customers(policy).then_some(&self.group.terms), policy);
        let size = Tokens::whole(size_of(&limit)).percent(GREED_PERCENT.1);
        let rate = rate_of(&limit, Micros::MAX).percent(GREED_PERCENT.0)
            + Rate(size.mul_div(MICROS_PER_SECOND, Micros::from_duration(self.length).0).0);
        let (cost, gap) = self.group.pace(rate, GREEDY_GAP_MIN, 10);
        let pace = vec![Pace::Every(gap.to_duration()); self.regions];
        let load =
            Load { pace, cost, ..self.tenant("greedy", rounds_in(memory_of(&limit)).saturating_add(1)) };
        self.all.loads.push(load);
    }

    /// A load without a pace. The tenant's name comes back after so many `rounds`.
    fn tenant(&mut self, role: &str, rounds: usize) -> Load {
        let Group { policies, terms, .. } = self.group;
        let mut load = Load {
            policy: policies[0].name.to_string(),
            domain: policies[0].domain.to_string(),
            bucket: bucket(&policies[0], &format!("{role}-{}-{}", self.number, self.round % rounds)),
            customers: Vec::new(),
            spent: Vec::new(),
            pace: vec![Pace::Open(0); self.regions],
            cost: 1,
            from: Duration::ZERO,
            to: self.length,
            transport: Transport::Http,
        };
        let sold = policies.iter().filter(|policy| has_customers(policy));
        let names = BTreeSet::from_iter(sold.filter_map(|policy| load.customer(policy)).map(str::to_owned));
        if self.round < rounds {
            let credit =
                terms.limits.iter().map(|(policy, _)| (policy.to_string(), json!({ "quota": CREDIT })));
            let limits = Map::from_iter(credit);
            let fields = |name| json!({ "name": name, "plan": terms.plan, "limits": limits });
            self.all.customers.extend(names.iter().map(fields));
        }
        load.customers = names.into_iter().map(|name| (name, terms.clone())).collect();
        load
    }
}

/// So many rounds surely take this long.
fn rounds_in(time: Micros) -> usize {
    usize::try_from(time.0 / Micros::from_duration(ROUND_MIN).0 + 1).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::DEFAULT_POLICIES;
    use super::*;
    use std::path::Path;

    fn tenants(yaml: &str, chosen: &[&str]) -> anyhow::Result<Tenants> {
        let policies = quorate_config::policies::parse(Path::new("p"), yaml, None)?;
        let chosen = Vec::from_iter(chosen.iter().map(|&name| name.to_owned()));
        Tenants::new(&policies, &chosen, 3, Duration::from_secs(7_200))
    }

    #[test]
    fn the_default_tenants_stop_growing_and_each_customer_is_registered_once() {
        let tenants = tenants(DEFAULT_POLICIES, &[]).unwrap();
        let rounds = Vec::from_iter((1..=100).map(|round| tenants.load(round, ROUND_MIN)));
        let names = |rounds: &[RoundLoad]| {
            BTreeSet::from_iter(rounds.iter().flat_map(|round| &round.loads).map(Load::limit_name))
        };
        assert_eq!(names(&rounds[..50]), names(&rounds));
        let customers = rounds.iter().map(|round| round.customers.len()).sum::<usize>();
        assert_eq!(customers, names(&rounds).iter().filter(|name| name.starts_with("plan-rate ")).count());
        let first = names(&rounds[..1]);
        let greedy = first.iter().filter(|name| name.contains("greedy"));
        let greedy = Vec::from_iter(greedy.filter_map(|name| name.split(' ').next()));
        assert_eq!(greedy, ["backend", "logins", "plan-rate"]);
    }

    #[test]
    fn a_newcomer_does_not_return_within_the_window_of_its_sliding_limit() {
        let tenants = tenants(DEFAULT_POLICIES, &["logins"]).unwrap();
        let loads = (0..=rounds_in(Micros::seconds(15 * 60)))
            .flat_map(|round| tenants.load(round + 1, ROUND_MIN).loads);
        let names = Vec::from_iter(loads.filter(Load::is_newcomer).map(|load| load.limit_name()));
        assert!(!names.is_empty() && BTreeSet::from_iter(&names).len() == names.len());
    }

    #[test]
    fn policies_that_get_no_requests_say_why() {
        let examples = include_str!("../../../../config/policies.yaml");
        let notes = tenants(examples, &[]).unwrap().notes.join("\n");
        for why in
            ["`exports` gets no requests: checks take no permits", "`banned` gets no requests: a limit of 0"]
        {
            assert!(notes.contains(why), "{notes}");
        }
        assert!(tenants(examples, &["office"]).unwrap().is_empty());
        assert!(
            tenants(examples, &["serch"])
                .unwrap_err()
                .to_string()
                .contains("there are tenant-requests, search")
        );
    }
}
