//! Describes, for `quorate validate`, which requests of a policy wait for a lease from another region, and
//! what would prevent that.

use super::topology::Topology;
use quorate_quota::amount::Tokens;
use quorate_quota::policy::{Division, Mode, Policy, Share};
use serde_json::{Value as Json, json};
use std::fmt::{Result, Write as _};

/// A policy whose requests may wait for a lease, with the division of its limit among the regions.
pub(super) struct Waits<'a> {
    policy: &'a Policy,
    division: Division,
}

impl<'a> Waits<'a> {
    /// `None` if no request can wait: there is no other region, or no tokens can move between regions.
    pub(super) fn of(policy: &'a Policy, topology: &Topology) -> Option<Self> {
        let division = policy.divide(&topology.regions_of(policy))?;
        // Regions return their reserves of a quota, but keep those of other limits.
        let movable = if policy.period().is_some() { division.burst } else { division.pool().1 };
        (division.pooled && division.shares.len() > 1 && movable.is_positive())
            .then_some(Self { policy, division })
    }

    pub(super) fn to_json(&self) -> Json {
        let may_wait =
            self.policy.wait.is_positive() && !self.policy.shadow && !self.overshoot_covers_limit();
        json!({ "within_limit": may_wait, "at_once_micro": self.policy.scale.shown(self.tokens_without_lease()).0, "max_us": self.policy.wait.0 })
    }

    /// Which requests wait, in one line.
    pub(super) fn line(&self) -> String {
        if self.overshoot_covers_limit() {
            return "none within the limit, since each region's overshoot covers all of it".into();
        }
        let (first_wait, most) = (self.first_wait(), self.policy.wait.ceil_millis());
        if !self.policy.wait.is_positive() {
            return format!("none (`wait: 0`); {first_wait} is denied until a lease has come");
        }
        format!("{first_wait} may wait a round trip, at most {most} ms")
    }

    /// Describes the rarer waits, and which settings would prevent all waits.
    fn describe(&self, text: &mut String) -> Result {
        if self.overshoot_covers_limit() {
            return Ok(());
        }
        if !self.policy.wait.is_positive() {
            return writeln!(text, "  {} is denied for lack of a lease", self.prevention());
        }
        writeln!(
            text,
            "  {}; it takes two round trips if another region must return tokens",
            self.later_waits()
        )?;
        writeln!(text, "  {} waits", self.prevention())
    }

    /// The tokens that the region with the smallest share admits without a lease.
    fn tokens_without_lease(&self) -> Tokens {
        self.division.shares.iter().map(Share::cap).min().unwrap_or_default()
    }

    fn overshoot_covers_limit(&self) -> bool {
        self.division.shares.iter().all(|share| share.overdraft >= self.division.burst)
    }

    /// Says in words which request is the first to need a lease.
    fn first_wait(&self) -> String {
        let (place, unit) = match self.policy.period() {
            _ if self.policy.leases_permits() => ("in a region without a lease", "permit"),
            Some(_) if !self.policy.has_standing_allotments() => ("in each window and region", "token"),
            _ => ("where a bucket is new to a region", "token"),
        };
        match self.policy.scale.count(self.tokens_without_lease()) {
            0 => format!("{place}, the first request"),
            1 => format!("{place}, a request beyond the first {unit}"),
            many => format!("{place}, a request beyond the first {many} {unit}s"),
        }
    }

    /// Which requests wait once the region has a lease.
    fn later_waits(&self) -> &'static str {
        match self.policy.period() {
            _ if self.policy.leases_permits() => {
                "later a request waits while all permits of its region are in use"
            }
            None => "the lease stays, so later only a cost or spike beyond what the region holds waits",
            Some(_) if self.policy.has_standing_allotments() => {
                "the region keeps its fraction of every window, so later only a cost or spike beyond that waits"
            }
            Some(_) => {
                "later only a cost or spike beyond the allotment waits, or one of the quota's last requests"
            }
        }
    }

    /// Names the settings that prevent waits. The text ends in a subject such as "no request", to which the
    /// caller adds the verb.
    fn prevention(&self) -> String {
        if self.policy.leases_permits() && self.policy.mode != Mode::Strict {
            return "with `mode: split` no request".to_owned();
        }
        if self.policy.leases_permits() {
            return "a larger `reserve` lets more pass at once; with `mode: split` no request".to_owned();
        }
        let (larger, mode) = match self.policy.mode {
            Mode::Approximate { .. } => ("`reserve` or `max_overshoot`", ""),
            Mode::Strict | Mode::Split => ("`reserve`", "`mode: approximate` and "),
        };
        let (regions, weights) = (self.division.shares.len(), &self.policy.weights);
        let are_equal = weights.is_empty()
            || weights.len() == regions && weights.values().min() == weights.values().max();
        let weights = if are_equal { "" } else { " at equal `weights`" };
        format!(
            "a larger {larger} lets more pass at once; with {mode}`max_overshoot: {regions}00%`{weights} no request within the limit"
        )
    }
}

/// Describes the waits of `policy`, if it can have any.
pub(super) fn describe(text: &mut String, policy: &Policy, topology: &Topology) -> Result {
    Waits::of(policy, topology).map_or(Ok(()), |waits| waits.describe(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_config::policies;
    use quorate_quota::amount::Micros;
    use quorate_quota::policy::Fraction;
    use std::path::Path;

    #[test]
    fn the_advised_overshoot_is_the_least_that_ends_all_waits() {
        let topology =
            Topology { known: None, regions: ["a", "b", "c"].map(Into::into).into(), rtt: Micros::ZERO };
        for limit in ["{ rate: 10/s, burst: 20 }", "{ quota: 10, per: 1s }", "{ quota: 1000, per: day }"] {
            let text = format!(
                "policies: [{{ name: p, domain: d, match: [{{ key: k }}], limit: {limit}, mode: strict }}]"
            );
            let strict = policies::parse(Path::new("policies.yaml"), &text, None).unwrap().remove(0);
            let said_with = |percent| {
                let mode = Mode::Approximate { max_overshoot: Fraction::percent(percent) };
                let policy = Policy { mode, ..strict.clone() };
                let mut text = Waits::of(&policy, &topology).unwrap().line();
                describe(&mut text, &policy, &topology).unwrap();
                text
            };
            assert!(said_with(299).contains("with `max_overshoot: 300%` no request"), "{limit}");
            assert!(said_with(300).starts_with("none within the limit"), "{limit}");
        }
    }
}
