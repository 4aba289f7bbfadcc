//! Describes, for `quorate validate`, which requests of a policy a network partition would deny, and which
//! setting would prevent that.

use super::numbers::{per_second, tokens};
use super::topology::Topology;
use quorate_quota::guarantee::drift_ppm;
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::policy::{Division, Mode, OnPartition, Policy, Share};
use serde_json::{Value as Json, json};

/// How a policy behaves in a region that cannot reach a majority of the regions.
pub(super) struct Partition<'a> {
    policy: &'a Policy,
    division: Division,
}

impl<'a> Partition<'a> {
    /// Works out a policy's behaviour in a partition. `None` if the policy has no limit.
    pub(super) fn of(policy: &'a Policy, topology: &Topology) -> Option<Self> {
        Some(Self { policy, division: policy.divide(&topology.regions_of(policy))? })
    }

    pub(super) fn to_json(&self) -> Json {
        json!({
            "on_partition": self.division.pooled.then(|| self.policy.effective_on_partition().name()),
            "bound_holds": self.policy.effective_on_partition() != OnPartition::Local && !self.policy.shadow,
        })
    }

    /// One line that says what a cut-off region denies, and which setting prevents that.
    pub(super) fn line(&self) -> String {
        if !self.has_pool() {
            return "costs nothing, since each region's share is fixed".into();
        }
        match self.policy.effective_on_partition() {
            OnPartition::Local if self.policy.leases_permits() => {
                "a cut-off region serves the whole limit".into()
            }
            OnPartition::Local => {
                "a cut-off region serves the whole limit, less what it knows to be used".into()
            }
            OnPartition::Keep if self.policy.has_liveness_leases() => self.kept_lease_text(),
            OnPartition::Keep if self.policy.has_standing_allotments() => self.kept_allotment_text(),
            OnPartition::Keep | OnPartition::Reserve => format!("{}; {}", self.cost(), self.prevention()),
        }
    }

    fn is_only_region(&self) -> bool {
        self.division.shares.len() == 1
    }

    /// Whether the limit has a pool beyond the regions' reserves. A customer's limit may have one even if the
    /// policy's own is too small.
    fn has_pool(&self) -> bool {
        self.division.pooled && (self.division.pool().1.is_positive() || self.policy.is_sized())
    }

    /// The smallest reserve that any region has of the limit.
    fn smallest_share(&self) -> Share {
        self.division.shares.iter().copied().min_by_key(|share| (share.cap(), share.rate)).unwrap_or_default()
    }

    fn reserve(&self) -> String {
        let share = self.smallest_share();
        if self.policy.leases_rate() {
            let rate = share.rate.discount(drift_ppm(self.division.shares.len()));
            return format!("{}, burst {}", per_second(rate), tokens(share.cap()));
        }
        self.policy.scale.count(share.cap()).to_string()
    }

    fn kept_lease_text(&self) -> String {
        let kept = match (self.is_only_region(), self.policy.on_partition) {
            (true, None) => "their whole lease (half, if Redis can fail over)",
            (true, Some(_)) => "their whole lease",
            (false, _) => "up to half of the pool",
        };
        format!(
            "returning tenants keep {kept} for an hour, and new ones get only {}; {} serves all",
            self.reserve(),
            self.local()
        )
    }

    fn kept_allotment_text(&self) -> String {
        let kept = if self.is_only_region() { "their lease" } else { "up to half of the pool" };
        let (reserve, local) = (self.reserve(), self.local());
        format!(
            "returning tenants keep {kept} in every window for an hour, and new ones get only {reserve}; {local} serves all"
        )
    }

    /// Says in words what a cut-off region denies if it keeps no lease.
    fn cost(&self) -> String {
        let (reserve, liveness) = (self.reserve(), LIVENESS_DEFAULT.ceil_seconds());
        if self.policy.is_prepaid() {
            return "a cut-off region denies once the credit that it holds is spent: 2% of the balance, or a few requests".into();
        }
        if self.policy.leases_permits() {
            let lease = self.division.lease.ceil_seconds();
            return format!("within {lease} s a cut-off region is down to {reserve} at a time");
        }
        if self.policy.has_liveness_leases() && !self.smallest_share().cap().is_positive() {
            return format!("after {liveness} s a cut-off region denies everything");
        }
        if self.policy.has_liveness_leases() {
            return format!("after {liveness} s a cut-off region denies above {reserve}");
        }
        if self.policy.has_short_windows() {
            return format!("a cut-off region soon denies above {reserve} a window");
        }
        format!("a cut-off region denies once its reserve of {reserve} and its allotment are spent")
    }

    fn prevention(&self) -> String {
        let local = self.local();
        if self.policy.needs_liveness() {
            return "`on_partition: keep` serves returning tenants within the same bound".into();
        }
        format!("{local} prevents that")
    }

    fn local(&self) -> &'static str {
        match self.policy.mode {
            Mode::Approximate { .. } => "`on_partition: local`",
            Mode::Strict | Mode::Split => "`on_partition: local` in `approximate` mode",
        }
    }
}
