//! Where one region serves, a token bucket that fills quickly needs no pool.
//!
//! A pool shares a bucket between regions, and remembers it when Redis loses its data. One region has nobody
//! to share with, and a quick bucket has soon refilled. So such a policy runs *unpooled*: in `split` mode,
//! which writes nothing to the log. API answers and policy files still show the mode that the operator wrote.
//!
//! | it gets its pool back when | and its buckets |
//! | --- | --- |
//! | its limit, a plan's or a customer's own becomes slow | [move](super::sole) with what they lack |
//! | a region is added | keep what fits their new reserve. Their pools begin empty, which holds the bound. |
//!
//! In a cluster that has shrunk to one region, quick buckets keep their pool until the next change of
//! policies.

use super::Pool;
use super::entry::{Applied, CustomerChange, SetPolicies};
use super::policies::ReturningPolicy;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Amount, TokenBucket};
use quorate_quota::policy::{Mode, Policy, Pooling, Reserve};
use std::collections::{BTreeMap, BTreeSet};

/// A token bucket that refills from empty within this time is quick, and needs no pool.
const FILL_MAX: Micros = Micros::seconds(120);

/// Whether this is a token bucket that takes longer than `FILL_MAX` to refill from empty.
fn is_slow(amount: Amount) -> bool {
    let Amount::Rate(TokenBucket { amount, per, burst }) = amount else { return false };
    let time = |tokens: u64, seconds: i64| u128::from(tokens).saturating_mul(seconds.unsigned_abs().into());
    time(burst, per.seconds()) > time(amount, FILL_MAX.ceil_seconds())
}

/// Whether the policy is a quick token bucket that can do without a pool. A `reserve` or `weights` of its own
/// rule that out, since they say how the operator wants it divided.
fn may_run_unpooled(policy: &Policy) -> bool {
    let plans = policy.plans.iter().flat_map(|plans| plans.amounts.values().copied());
    policy.leases_rate()
        && policy.reserve == Reserve::default()
        && policy.weights.is_empty()
        && !policy.limit.amount().into_iter().chain(plans).any(is_slow)
}

/// The names of the policies for which these `terms` set a slowly refilling limit.
fn slow_in(terms: &CustomerTerms) -> impl Iterator<Item = &str> {
    terms.limits.iter().filter(|(_, amount)| is_slow(*amount)).map(|(name, _)| &**name)
}

/// Makes the quick token buckets among these `policies` run as `split`, apart from those that `need_pool`.
pub(super) fn drop_pools(policies: &mut [Policy], need_pool: impl Fn(&Policy) -> bool) {
    for policy in policies.iter_mut().filter(|policy| may_run_unpooled(policy) && !need_pool(policy)) {
        (policy.mode, policy.pooling) = (Mode::Split, Pooling::Unneeded(policy.mode));
    }
}

impl Pool {
    /// Decides for each of the `next` policies, which come as the operator wrote them, whether it has a pool.
    pub(super) fn choose_pooling(&self, next: &mut [Policy], returning: ReturningPolicy) {
        let in_force: BTreeMap<&str, Pooling> =
            self.limits.policies.iter().map(|(_, policy, _)| (&*policy.name, policy.pooling)).collect();
        for policy in next.iter_mut() {
            policy.pooling = match (in_force.get(&*policy.name), returning) {
                (Some(Pooling::Unneeded(_)), ReturningPolicy::Grows) => {
                    Pooling::Since(self.cluster.raft_time)
                }
                (Some(since @ Pooling::Since(_)), _) if policy.leases_rate() => *since,
                _ => Pooling::AsWritten,
            };
        }
        if returning == ReturningPolicy::Grows || !self.cluster.has_one_serving_region() {
            return;
        }
        let has_own_limits = next.iter().any(|policy| policy.plans.is_some() && may_run_unpooled(policy));
        let customers = self.customers().after(None).take_while(|_| has_own_limits);
        let slow: BTreeSet<&str> = customers.flat_map(|(_, known)| &known.terms).flat_map(slow_in).collect();
        drop_pools(next, |policy| policy.plans.is_some() && slow.contains(&*policy.name));
    }

    /// Gives the unpooled policies their pools back. Call this before a region is added. Returns false if the
    /// policies cannot take another version.
    pub(super) fn pool_for_growth(&mut self, applied: &mut Applied) -> bool {
        self.restore_pools(|_| true, ReturningPolicy::Grows, applied)
    }

    /// Gives a policy its pool back if these `changes` of customers have set a slowly refilling limit for it.
    /// Call this after the changes.
    pub(super) fn pool_for_slow_limits<'a>(
        &mut self,
        changes: impl Iterator<Item = &'a CustomerChange>,
        applied: &mut Applied,
    ) {
        let slow: BTreeSet<&str> = changes.flat_map(|change| &change.terms).flat_map(slow_in).collect();
        if !slow.is_empty() {
            self.restore_pools(|policy| slow.contains(&*policy.name), ReturningPolicy::Resumes, applied);
        }
    }

    /// Sets the policies in force again as a new version, so that pooling is decided again, if any unpooled
    /// one `needs_pool`. Returns false if that has failed.
    fn restore_pools(
        &mut self,
        needs_pool: impl Fn(&Policy) -> bool,
        how: ReturningPolicy,
        applied: &mut Applied,
    ) -> bool {
        let all = || self.limits.policies.iter().map(|(_, policy, _)| &**policy);
        if !all().any(|policy| matches!(policy.pooling, Pooling::Unneeded(_)) && needs_pool(policy)) {
            return true;
        }
        let (before, set) =
            (self.version(), SetPolicies { expected: None, policies: all().cloned().collect() });
        self.set_policies(&set, how, applied);
        applied.acknowledged = true;
        self.version() > before
    }
}
