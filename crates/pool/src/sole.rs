//! The special rules for token buckets and sliding limits in a cluster where only one region serves: the
//! *sole* region.
//!
//! If a bucket's parts refill separately, refill is lost whenever one part is full before the others. So the
//! sole region leases all of the rate and all burst that holds no tokens, and its store refills like one
//! plain bucket. The pool keeps only burst that is filled with tokens, and those survive a loss of the
//! store's data. The leased tokens in the store are the region's *stock*.
//!
//! The store thus knows how many tokens a bucket lacks in total. When a policy change
//! [moves](quorate_quota::bucket::CapacityMoves) capacity between the region's reserve and the pool, the
//! store keeps that deficit, and the pool starts anew.

use super::Pool;
use super::capacity::PoolCapacity;
use super::cluster::Cluster;
use super::entry::LEVEL_EXACT_SINGLE_REGION;
use super::ledger::Ledger;
use super::members::Members;
use super::query::views;
use super::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::CountKind;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Division, Mode, Policy, Pooling};
use std::collections::BTreeMap;

/// The percentage of a slowly refilling bucket's pool that the sole region holds as tokens, but at least
/// [`STOCK_REQUESTS`] requests. It is small because data loss destroys a lease's tokens.
const STOCK_PERCENT: i64 = 2;
const STOCK_REQUESTS: i64 = 2;
/// The sole region returns tokens once it holds this percentage of the pool more than its target.
const SURPLUS_PERCENT: i64 = 10;
/// How long a lease must have gone without a request before its surplus tokens are returned.
const SURPLUS_AFTER: Micros = Micros::seconds(30);
/// A bucket that takes longer than this to fill is slow.
const FILL_MAX: Micros = Micros::seconds(60);

/// The tokens beyond its reserve that the sole region wants in its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetStock {
    /// The number of tokens to aim for.
    pub usual: Tokens,
    /// An idle region that has more tokens than this returns the surplus.
    pub most: Tokens,
    /// The pool still has rate, or burst without tokens, which the sole region should lease.
    pub is_incomplete: bool,
}

/// The token buckets and sliding limits that a policy change affects in a cluster with one serving region, as
/// sorted policy ids.
#[derive(Debug, Default)]
pub(super) struct SoleRegionChange {
    /// The policies whose capacity moves between the region's reserve and the pool.
    pub(super) moved: Vec<u32>,
    /// The policies that change without moving capacity between reserve and pool.
    pub(super) resized: Vec<u32>,
}

pub(super) fn has_one_serving_region(members: &Members, feature_level: u32) -> bool {
    feature_level >= LEVEL_EXACT_SINGLE_REGION && members.holders().count() == 1
}

impl Cluster {
    /// Whether exactly one region may hold shares, and the feature level has the special rules for that case.
    #[must_use]
    pub fn has_one_serving_region(&self) -> bool {
        has_one_serving_region(&self.members, self.feature_level())
    }

    /// Whether a change moves capacity between the sole region's reserve and the pool.
    fn moves_reserve(&self, before: &Policy, next: &Policy) -> bool {
        let reserve = |policy: &Policy| (policy.mode != Mode::Split).then_some(policy.reserve);
        let shares = |division: Division| Vec::from_iter(division.shares.iter().map(|s| (s.rate, s.burst)));
        let before_in_size = Policy { limit: next.limit.clone(), ..before.clone() };
        reserve(before) != reserve(next)
            || self.divide(&before_in_size).map(shares) != self.divide(next).map(shares)
    }
}

impl PoolCapacity<'_> {
    /// Whether this is a token bucket in a cluster where one region serves.
    pub(super) fn is_sole(&self) -> bool {
        self.slot.leases_rate() && has_one_serving_region(self.members, self.feature_level)
    }

    /// The most tokens that the pool may hold, given its present `level` and its unleased (`free`) burst.
    /// Normally that is `free`.
    ///
    /// After a limit is lowered, the sole region's lease may leave no free burst. The pool then keeps its
    /// tokens until the next lease request moves them to the lease or the reserve. It does not if the region
    /// has no lease: no request would follow, and the tokens would add to a full reserve.
    pub(super) fn room_for(&self, level: Tokens, free: Tokens) -> Tokens {
        if level > free && free < self.burst && self.is_sole() {
            level.min(self.division.burst).max(free).or_zero()
        } else {
            free.or_zero()
        }
    }

    fn stock(&self, ledger: &Ledger, largest_cost: Tokens, keeps: bool) -> TargetStock {
        let (half, (rate, burst)) = (self.burst.percent(50), ledger.free(self));
        let is_slow = self.division.rate.during(FILL_MAX).percent(101) < self.division.burst && !keeps;
        let small = self.burst.percent(STOCK_PERCENT).max(largest_cost.mul_div(STOCK_REQUESTS, 1));
        let usual = if is_slow { small.min(half) } else { half };
        TargetStock {
            usual,
            most: usual + self.burst.percent(SURPLUS_PERCENT).max(self.scale.one()),
            is_incomplete: !ledger.frozen
                && (rate > Rate::ZERO || burst != ledger.level.tokens && burst >= Tokens::ZERO),
        }
    }
}

impl Pool {
    /// The leased tokens that the only serving region should hold in its store. `None` unless this is a token
    /// bucket and one region serves.
    #[must_use]
    pub fn stock(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        largest_cost: Tokens,
    ) -> Option<TargetStock> {
        self.cluster.has_one_serving_region().then_some(())?;
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time).filter(|(of, _)| of.is_sole())?;
        Some(capacity.stock(&ledger, largest_cost, self.plans_to_keep(policy)))
    }

    /// Whether the sole region must send a request for its idle lease. Either a change has left the pool with
    /// rate or with burst that holds no tokens, or the lease has refilled far beyond its target.
    pub(super) fn needs_stock_adjustment(&self, policy: u32, bucket: BucketId, record: &LeaseRecord) -> bool {
        let now = self.cluster.raft_time;
        let found =
            self.cluster.has_one_serving_region().then(|| self.ledger_at(policy, bucket, now)).flatten();
        let Some((capacity, ledger)) = found.filter(|(capacity, _)| capacity.is_sole()) else { return false };
        let stock = capacity.stock(&ledger, record.largest_cost, self.plans_to_keep(policy));
        let has_surplus =
            views::spare(&ledger, record) > stock.most && record.requested_at + SURPLUS_AFTER < now;
        record.burst.is_positive() && (stock.is_incomplete || has_surplus)
    }

    /// Whether the sole region's unused buckets of this policy start with a full reserve, even after a
    /// change. Otherwise a raised burst would take longer to fill than the whole limit does.
    #[must_use]
    pub fn has_full_reserves(&self, policy: &Policy) -> bool {
        // A restore, or a region that has left, may have spent what the reserve gains.
        let is_first =
            || !self.is_restored() && self.cluster.members.all().filter(|m| !m.witness).count() == 1;
        (policy.is_token_bucket() || is_sliding(policy))
            && self.cluster.has_one_serving_region()
            && is_first()
    }

    /// How often a change of the policy has moved capacity between the sole region's reserve and the pool.
    /// See [`Policy::moves`].
    #[must_use]
    pub fn moves(&self, policy: u32) -> Option<u32> {
        Some(self.limits.policies.policy(policy)?.moves)
    }

    /// Sets in each of the `next` policies how often its capacity has moved between reserve and pool. Also
    /// sets the name under which a sliding limit counts. Returns the changed policies, which are none unless
    /// one region serves (`is_sole`).
    pub(super) fn count_capacity_moves(&self, next: &mut [Policy], is_sole: bool) -> SoleRegionChange {
        let in_force: BTreeMap<&str, (u32, &Policy)> =
            self.limits.policies.iter().map(|(id, policy, _)| (&*policy.name, (id, &**policy))).collect();
        let mut changed = SoleRegionChange::default();
        for policy in next {
            let found = in_force.get(&*policy.name).copied();
            policy.moves = found.map_or(0, |(_, before)| before.moves);
            let Some((id, before)) = found else { continue };
            let stays_sliding = is_sliding(before) && is_sliding(policy);
            if stays_sliding {
                policy.counted_as.clone_from(&before.counted_as);
            }
            if !is_sole || before.decides_like(policy) {
                continue;
            }
            let is_same = has_same_buckets(before, policy);
            if is_same && !self.cluster.moves_reserve(before, policy) {
                changed.resized.push(id);
            } else if is_same || stays_sliding {
                // A pool that begins empty makes up for whatever the store's buckets lack.
                let grows =
                    matches!((before.pooling, policy.pooling), (Pooling::Unneeded(_), Pooling::Since(_)));
                policy.moves = policy.moves.wrapping_add((!grows).into());
                changed.moved.push(id);
                if !is_same {
                    // The sliding limit starts new counts under a new name. Under its own name it could find
                    // those of an earlier version.
                    policy.counted_as = Some(format!("{}\0{}", policy.name, self.version()).into());
                }
            }
        }
        changed.moved.sort_unstable();
        changed.resized.sort_unstable();
        changed
    }
}

/// Whether both are token buckets, or sliding limits that the store keeps in the same way. A quota's window
/// keeps its layout, and permits have rules of their own.
fn has_same_buckets(before: &Policy, next: &Policy) -> bool {
    let form = |policy: &Policy| (policy.slides_over(), CountKind::of(policy));
    before.is_token_bucket() && next.is_token_bucket()
        || is_sliding(before) && is_sliding(next) && form(before) == form(next)
}

fn is_sliding(policy: &Policy) -> bool {
    matches!(policy.limit, Limit::Quota(_)) && policy.period().is_none()
}
