//! Tells the limiter how much of each limit is *withheld*: counted as spent, because a data loss or a change
//! has made its real use unknown. Denials can then give that as their cause.

use quorate_limiter::Core;
use quorate_limiter::faults::Losses;
use quorate_pool::{Pool, RegionId, WithheldBy, Withholding};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Fraction;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::RETRY_INTERVAL;
use quorate_store::RegionStore;
use std::collections::BTreeMap;

/// The most policies with withheld tokens that the limiter is told of. Replicas read that list every second.
const POLICIES_MAX: usize = 4_096;

/// The time between two readings of the withheld tokens. It grows beyond 2,000 policies, since each reading
/// goes through all of them.
pub(super) fn interval(core: &Core) -> Micros {
    let (policies, _) = core.active().policies().size_hint();
    RETRY_INTERVAL.mul_div(i64::try_from(policies).unwrap_or(0), 2_000).max(RETRY_INTERVAL)
}

/// The tokens that all limits count as spent at one moment, because their real use is unknown.
pub(super) struct Withheld {
    /// The cluster time.
    pub(super) at: Micros,
    pub(super) parts: Vec<Withholding>,
}

/// Reads what the limits withhold now. `None` while the region does not know the cluster time.
pub(super) fn read_withheld(region: &Region<impl Log, impl RegionStore>) -> Option<Withheld> {
    let at = region.core().time().now()?;
    Some(Withheld { at, parts: region.pool().withheld(at) })
}

/// By policy id: the last cluster time at which the lease loop saw the regions' shares of its limit change.
/// The pool does not record when such a change has finished.
#[derive(Debug, Default)]
pub(super) struct ShareChangeTimes(BTreeMap<u32, Micros>);

impl ShareChangeTimes {
    /// For each policy whose customers' limits have been divided anew among the regions: its id, the tokens
    /// withheld for that, and the whole limit. See [`Pool::customer_tokens_lost_to_moves`].
    fn lacking(&mut self, pool: &Pool, now: Micros) -> Vec<(u32, Tokens, Tokens)> {
        self.0.retain(|id, _| pool.division(*id).is_some());
        self.0.extend(pool.customer_policies_with_moving_shares().map(|id| (id, now)));
        pool.customer_tokens_lost_to_moves(now, &self.0)
    }
}

/// Tells the limiter which fraction of each policy's limit is withheld.
pub(super) fn publish(
    region: &Region<impl Log, impl RegionStore>,
    withheld: Option<&Withheld>,
    moves: &mut ShareChangeTimes,
    now: Micros,
) {
    let (Some(me), Some(session)) = (region.id(), region.session()) else { return };
    let (core, pool) = (region.core(), region.pool());
    let affects_region = |part: &&Withholding| {
        let is_elsewhere = |by: &WithheldBy| matches!(by, WithheldBy::DataLoss(of) if of != region.name());
        pool.division_of(part.id, BucketId::default()).is_some_and(|division| division.pooled)
            || !part.causes.iter().all(is_elsewhere)
    };
    let listed = withheld.into_iter().flat_map(|withheld| &withheld.parts).filter(affects_region);
    let moved = withheld.map(|withheld| moves.lacking(&pool, withheld.at)).unwrap_or_default();
    // The limiter applies a token bucket's fraction to its burst, which excludes the overshoot.
    let burst = |id| pool.division(id).filter(|of| of.rate.is_positive()).map(|of| of.burst);
    let all = listed.map(|of| (of.id, of.tokens, burst(of.id).unwrap_or(of.whole))).chain(moved);
    let all = all.map(|(id, tokens, whole)| (id, fraction_of(tokens, whole)));
    let withheld =
        all.chain(restored_rate_limits(&pool, me, region.raft_time(&pool, now))).take(POLICIES_MAX);
    // From here on, usage that the lost data had reported counts like another region's.
    core.pool().set_usage(pool.usage(), Some((me, session.dataset_id)));
    let is_unreported = pool.cluster().dataset_id(me) != Some(session.dataset_id);
    let losses = Losses { is_unreported, withheld: withheld.collect() };
    core.faults().set_losses(losses, region.store().dataset_origin());
}

/// The token bucket policies whose pools are still below capacity after a restore from a backup, each with
/// the missing fraction.
fn restored_rate_limits(
    pool: &Pool,
    me: RegionId,
    raft_time: Micros,
) -> impl Iterator<Item = (u32, Fraction)> {
    pool.policies().filter(|view| pool.is_restored() && view.policy.leases_rate()).filter_map(move |view| {
        let (division, unused) = (view.division?, pool.reach(view.id, BucketId::default(), raft_time, me));
        let lacking = division.pool().1 - unused.level();
        lacking.is_positive().then(|| (view.id, fraction_of(lacking, division.burst)))
    })
}

/// `tokens` as a fraction of `whole`, rounded up.
fn fraction_of(tokens: Tokens, whole: Tokens) -> Fraction {
    let rest = (whole - tokens).or_zero().mul_div(Fraction::ALL.0.into(), whole.0);
    Fraction(Fraction::ALL.0.saturating_sub(u32::try_from(rest.0).unwrap_or(0)))
}
