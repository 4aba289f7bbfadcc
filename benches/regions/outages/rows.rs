//! The outages, and the traffic and policies that each is measured with.

use super::traces::Traffic::{self, Chat, Steady, Web};
use crate::support::meter::Bound;

const STRICT: &str = "mode: strict";
const RESERVE: &str = "mode: strict, on_partition: reserve";
const KEEP: &str = "mode: strict, on_partition: keep";
const APPROXIMATE: &str = "mode: approximate";
const LOCAL: &str = "mode: approximate, on_partition: local";
const COUNT: &str = "mode: approximate, on_store_failure: allow_and_count";
/// It never waits for another region, so it shows the machine's own delays.
const SPLIT: &str = "mode: split";
const OVERSHOOT_PERCENT: u32 = 10;

const WEB_RATE: Limit = Limit::Rate(Bound::per_second(10, 20));
const LARGE_RATE: Limit = Limit::Rate(Bound { amount: 100_000, per_seconds: 60, burst: 100_000 });
/// A fifth of the chat requests within the limit cost more than half of this.
const SMALL_RATE: Limit = Limit::Rate(Bound { amount: 30_000, per_seconds: 60, burst: 30_000 });
const PLAN: Limit = Limit::Month(1_000_000);
const RETURNING: [(Traffic, Limit); 3] = [(Web, WEB_RATE), (Chat, LARGE_RATE), (Chat, SMALL_RATE)];
const NEW: [(Traffic, Limit); 4] =
    [(Web, WEB_RATE), (Chat, SMALL_RATE), (Chat, Limit::Minute(30_000)), (Chat, PLAN)];

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Outage {
    Partition,
    NoMajority,
    FailOpen,
    MemberAway,
    Restore,
    MemberLost,
    RedisRestarts,
    Failover,
    SilentHost,
    Prepaid,
}

#[derive(Clone, Copy)]
pub enum Limit {
    Rate(Bound),
    Minute(u32),
    Month(u32),
    Prepaid(u32),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tenants {
    Returning,
    /// Each pass of the trace has others.
    New,
}

/// A policy and its callers.
#[derive(Clone)]
pub struct Row {
    /// Of the policy and its domain.
    pub name: String,
    pub traffic: Traffic,
    pub tenants: Tenants,
    /// The region that they call. The fault hits the first.
    pub region: usize,
    pub limit: Limit,
    pub setting: &'static str,
}

impl Outage {
    pub fn title(self) -> &'static str {
        match self {
            Self::Partition => "a region is cut off",
            Self::NoMajority => "no majority",
            Self::FailOpen => "no majority, counted from `fail-open`",
            Self::MemberAway => "the only region's member is away",
            Self::Restore => "a restore, and giving back",
            Self::MemberLost => "a member is lost, with a standby",
            Self::RedisRestarts => "Redis restarts without its data",
            Self::Failover => "the Redis primary is killed",
            Self::SilentHost => "the primary and one Sentinel fall silent",
            Self::Prepaid => "none",
        }
    }

    pub fn is_long(self) -> bool {
        matches!(self, Self::Partition | Self::NoMajority | Self::MemberAway)
    }

    pub fn rows(self) -> Vec<Row> {
        let steady = |limit, settings| rows(&[(Steady, limit)], Tenants::Returning, settings);
        let groups = match self {
            Self::Partition | Self::NoMajority => vec![
                rows(&RETURNING, Tenants::Returning, &[RESERVE, KEEP]),
                rows(&NEW, Tenants::New, &[APPROXIMATE, LOCAL]),
                rows(&[(Chat, Limit::Prepaid(1_000_000))], Tenants::New, &[STRICT, LOCAL]),
            ],
            Self::FailOpen => vec![rows(&NEW, Tenants::New, &[STRICT])],
            Self::MemberAway => vec![rows(&RETURNING, Tenants::Returning, &[RESERVE, STRICT])],
            Self::Restore | Self::MemberLost => vec![steady(WEB_RATE, &[STRICT]), steady(PLAN, &[STRICT])],
            Self::RedisRestarts | Self::Failover | Self::SilentHost => {
                vec![steady(WEB_RATE, &[STRICT]), steady(PLAN, &[STRICT, COUNT])]
            }
            Self::Prepaid => vec![steady(Limit::Prepaid(100_000_000), &[STRICT]), steady(PLAN, &[SPLIT])],
        };
        let mut all = groups.concat();
        if self == Self::Partition {
            all.push(Row { region: 1, ..all[0].clone() });
        }
        (0..).zip(all).map(|(n, row)| Row { name: format!("p{n}"), ..row }).collect()
    }
}

fn rows(loads: &[(Traffic, Limit)], tenants: Tenants, settings: &[&'static str]) -> Vec<Row> {
    let row =
        |(traffic, limit), setting| Row { name: String::new(), traffic, tenants, region: 0, limit, setting };
    loads.iter().flat_map(|load| settings.iter().map(|setting| row(*load, *setting))).collect()
}

impl Row {
    pub fn title(&self) -> String {
        let tenants = if self.tenants == Tenants::New { "new" } else { "returning" };
        let place = if self.region > 0 { " in another region" } else { "" };
        format!("{}, {tenants}{place}, `{}`", self.traffic.name(), self.limit.yaml())
    }

    pub fn is_prepaid(&self) -> bool {
        matches!(self.limit, Limit::Prepaid(_))
    }

    pub fn has_usage(&self) -> bool {
        matches!(self.limit, Limit::Month(_) | Limit::Prepaid(_))
    }

    /// In tokens.
    pub fn overshoot(&self) -> u32 {
        if self.setting.starts_with(APPROXIMATE) {
            self.limit.capacity() * OVERSHOOT_PERCENT / 100
        } else {
            0
        }
    }

    /// An item of `policies`.
    pub fn yaml(&self) -> String {
        let Self { name, setting, .. } = self;
        let mut keys = format!("limit: {{ {} }}, {setting}", self.limit.yaml());
        if self.overshoot() > 0 {
            keys += &format!(", max_overshoot: {OVERSHOOT_PERCENT}%");
        }
        if self.has_usage() {
            keys += ", customer_key: tenant, usage: { keep: 30d }";
        }
        format!("  - {{ name: {name}, domain: {name}, match: [{{ key: tenant }}], {keys} }}\n")
    }
}

impl Limit {
    pub fn capacity(self) -> u32 {
        match self {
            Self::Rate(bound) => bound.burst,
            Self::Minute(quota) | Self::Month(quota) | Self::Prepaid(quota) => quota,
        }
    }

    fn yaml(self) -> String {
        match self {
            Self::Rate(Bound { amount, per_seconds, burst }) => {
                format!("rate: {amount}/{}, burst: {burst}", if per_seconds == 1 { "s" } else { "m" })
            }
            Self::Minute(quota) => format!("quota: {quota}, per: minute"),
            Self::Month(quota) => format!("quota: {quota}, per: month"),
            Self::Prepaid(quota) => format!("quota: {quota}, per: never"),
        }
    }
}
