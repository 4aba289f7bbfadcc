//! Token buckets and sliding limits of a cluster in which one region serves.
//!
//! Parts of a bucket that refill by themselves lose refill whenever one is full before the others. So the
//! *sole* region leases all of the rate and all empty burst, and its store refills like one plain bucket. The
//! pool is left with full burst, which is what survives the store's data.
//!
//! The store thus knows all that a bucket lacks. When capacity [moves](quorate_quota::bucket::CapacityMoves)
//! between reserve and pool, the store keeps that lack, and the pool starts anew.

use super::Pool;
use super::capacity::PoolCapacity;
use super::cluster::Cluster;
use super::entry::COUNTS_EXACTLY;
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

/// The percentage of a slow bucket's pool that the sole region holds as tokens, but at least
/// [`STOCK_REQUESTS`] requests. It is small because data loss destroys a lease's tokens.
const STOCK_PERCENT: i64 = 2;
const STOCK_REQUESTS: i64 = 2;
/// The sole region returns tokens once it has this part of the pool above its target stock.
const SURPLUS_PERCENT: i64 = 10;
/// A lease that has refilled beyond the surplus is checked this long after its last request.
const SURPLUS_AFTER: Micros = Micros::seconds(30);
/// A bucket that takes longer than this to fill is slow.
const FILL_MAX: Micros = Micros::seconds(60);

/// The tokens beyond its reserve that the sole region wants in its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetStock {
    pub usual: Tokens,
    /// An idle region that has more tokens than this returns the surplus.
    pub most: Tokens,
    /// The pool has rate or empty burst, which belong in the lease.
    pub is_incomplete: bool,
}

/// The sorted ids of the token buckets and sliding limits that a change in a sole region concerns.
#[derive(Debug, Default)]
pub(super) struct SoleRegionChange {
    /// Capacity moves between reserve and pool.
    pub(super) moved: Vec<u32>,
    /// No capacity moves between reserve and pool.
    pub(super) resized: Vec<u32>,
}

pub(super) fn has_one_holder(members: &Members, feature_level: u32) -> bool {
    feature_level >= COUNTS_EXACTLY && members.holders().count() == 1
}

impl Cluster {
    /// Whether exactly one region may hold shares, and the feature level has the special rules for that case.
    #[must_use]
    pub fn has_one_holder(&self) -> bool {
        has_one_holder(&self.members, self.feature_level())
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
        self.slot.leases_rate() && has_one_holder(self.members, self.feature_level)
    }

    /// The most tokens that a ledger with this `free` burst holds. After a limit is lowered, the sole
    /// region's lease may leave no room. The ledger keeps its tokens until the next lease request puts them
    /// there, or in the reserve. Without a lease no request follows, and they would add to a full reserve.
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
    /// The tokens that the sole region should hold. `None` unless this is a token bucket and one region
    /// serves.
    #[must_use]
    pub fn stock(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        largest_cost: Tokens,
    ) -> Option<TargetStock> {
        self.cluster.has_one_holder().then_some(())?;
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time).filter(|(of, _)| of.is_sole())?;
        Some(capacity.stock(&ledger, largest_cost, self.plans_to_keep(policy)))
    }

    /// Whether the sole region's idle lease needs a request: a change has left the pool rate or empty burst,
    /// or the lease has refilled far beyond its stock.
    pub(super) fn has_wrong_stock(&self, policy: u32, bucket: BucketId, record: &LeaseRecord) -> bool {
        let now = self.cluster.raft_time;
        let found = self.cluster.has_one_holder().then(|| self.ledger_at(policy, bucket, now)).flatten();
        let Some((capacity, ledger)) = found.filter(|(capacity, _)| capacity.is_sole()) else { return false };
        let stock = capacity.stock(&ledger, record.largest_cost, self.plans_to_keep(policy));
        let has_surplus =
            views::spare(&ledger, record) > stock.most && record.requested_at + SURPLUS_AFTER < now;
        record.burst.is_positive() && (stock.is_incomplete || has_surplus)
    }

    /// Whether the sole region's unused buckets of this policy have their whole reserve, whatever has
    /// changed. They would otherwise lack a part of a raised burst for longer than the whole limit takes to
    /// fill.
    #[must_use]
    pub fn has_full_reserves(&self, policy: &Policy) -> bool {
        // A restore, or a region that has left, may have spent what the reserve gains.
        let is_first =
            || !self.is_restored() && self.cluster.members.all().filter(|m| !m.witness).count() == 1;
        (policy.is_token_bucket() || is_sliding(policy)) && self.cluster.has_one_holder() && is_first()
    }

    /// See [`Policy::moves`].
    #[must_use]
    pub fn moves(&self, policy: u32) -> Option<u32> {
        Some(self.limits.policies.policy(policy)?.moves)
    }

    /// Gives each of the `next` policies its count of moves, and a sliding limit the name of its counts.
    /// Nothing counts as changed unless the change `is_sole`.
    pub(super) fn count_moves(&self, next: &mut [Policy], is_sole: bool) -> SoleRegionChange {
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
                    // It starts new counts. Under its own name it could find those of an earlier version.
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
