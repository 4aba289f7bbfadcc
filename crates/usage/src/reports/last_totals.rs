//! Recovers the usage that a store had not reported when it lost its data. The store answers each charge with
//! the bucket's usage total, and every daemon remembers its last such *answers*.
//!
//! That works only if the region's main daemon (the *member*) and all replicas outlive the data, and with a
//! single Redis, whose clock orders the answers. Otherwise the usage stays recorded as possibly missing.

use super::of_replicas::ReplicaUsage;
use bytes::Bytes;
use quorate_pool::LEVEL_EXACT_SINGLE_REGION;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::usage::{UsageLabel, Values};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::resend::{Answers, LastUsageTotal};
use quorate_store::{Listing, RegionStore, Session, StoredCount};
use std::collections::{BTreeMap, BTreeSet};

/// How often the member asks its store for the age of the oldest unreported count.
const POLL_EVERY: Micros = Micros::seconds(1);
/// The most by which the daemons' estimates of the store's clock differ.
const CLOCK_ERROR: Micros = Micros::millis(50);
/// A member that starts on existing Redis data has heard of all its replicas, running or not, after this
/// time.
const REPLICAS_HEARD_WITHIN: Micros = Micros::seconds(4);
/// After a store has lost its data, the answers that it had already sent arrive within this time.
pub const ANSWERED_WITHIN: Micros = Micros::millis(500);
/// After a data loss, how long the member waits for its replicas to send the usage totals that they remember.
const COLLECTED_WITHIN: Micros = Micros::seconds(8);
/// If the store runs a call after its sender gave up on it, the refund that undoes it follows within this
/// time.
const REFUNDED_WITHIN: Micros = Micros::seconds(1);

/// What the member last knew of the store's data, in case the store loses it. Times are on the store's clock.
#[derive(Clone, Copy, Debug)]
struct WatchedDataset {
    session: Session,
    epoch: u64,
    /// Usage totals from before this time were answered to an earlier daemon, so this one lacks them.
    since: Micros,
    /// The log has every count as it was at this time, or later.
    reported_until: Micros,
    /// When the store last answered the member's poll for unreported counts.
    alive_at: Micros,
    /// At `alive_at` the member knew of every replica that could charge.
    knew_replicas: bool,
}

/// The last usage totals of lost store data, which the log may lack.
#[derive(Debug, Default)]
pub(super) struct RecoveredTotals {
    pub dataset_id: u64,
    pub counts: Vec<StoredCount>,
    /// The buckets whose rows of usage may still be wrong.
    pub doubted: Vec<BucketId>,
}

/// Watches the store's data, to recover its last usage totals if it is lost.
#[derive(Default)]
pub(super) struct LostUsageRecovery {
    watched: Option<WatchedDataset>,
    last_poll: LastOccurrence,
    /// The dataset that was lost, and when the member noticed the loss.
    lost: Option<(WatchedDataset, Micros)>,
}

impl LostUsageRecovery {
    /// Whether usage totals of lost data may still come from replicas.
    pub(super) fn are_awaited(&self) -> bool {
        self.lost.is_some()
    }

    /// Watches for a loss of the store's data. Returns the recovered usage totals once all daemons have sent
    /// the ones that they remember.
    pub(super) async fn step(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        replicas: &ReplicaUsage,
        now: Micros,
    ) -> Option<RecoveredTotals> {
        let session = region.session()?;
        if let Some(former) = self.watched.take_if(|watched| watched.session != session) {
            self.lost = (former.session.dataset_id != session.dataset_id).then_some((former, now));
        }
        let epoch = region.joined().filter(|(me, _)| region.pool().cluster().knows_dataset(*me))?.1;
        self.watch(region, replicas, (session, epoch), now).await;
        let (lost, noticed) = self.lost.filter(|(_, noticed)| now >= *noticed + ANSWERED_WITHIN)?;
        let answers = replicas.answers(lost.session.dataset_id, lost.reported_until);
        // Another daemon may have used the lost data in an epoch between its epoch and the current one.
        let is_successor = lost.epoch + 1 == epoch;
        if answers.is_some() || !is_successor || now >= noticed + COLLECTED_WITHIN {
            self.lost = None;
        }
        recover(region, &lost, answers.filter(|_| is_successor)?)
    }

    /// The remembered usage totals of the store's current data, for a member that stops while its store is
    /// unreachable.
    pub(super) fn of_present_dataset(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        replicas: &ReplicaUsage,
    ) -> Option<RecoveredTotals> {
        let watched = self.watched.as_ref()?;
        recover(region, watched, replicas.answers(watched.session.dataset_id, watched.reported_until)?)
    }

    /// Records how far the current dataset is reported, if its totals could be recovered after a loss.
    async fn watch(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        replicas: &ReplicaUsage,
        (session, epoch): (Session, u64),
        now: Micros,
    ) {
        let (core, store) = (region.core(), region.session_store());
        let is_ready = {
            let pool = region.pool();
            pool.cluster().feature_level() >= LEVEL_EXACT_SINGLE_REGION
                && region.id().is_some_and(|me| !pool.awaits_recount(me))
        };
        let is_single = !store.can_fail_over() && !store.hides_failovers();
        let remembers =
            || self.watched.is_some() || store.last_usage_totals(session.dataset_id, Micros::ZERO).is_some();
        if !(is_ready && core.active().keeps_usage && is_single && remembers()) {
            self.watched = None;
            return;
        }
        if self.last_poll.is_within(POLL_EVERY, now) {
            return;
        }
        self.last_poll.set(now);
        let asked_at = store.now();
        let Ok(unreported) = store.unreported(0, Listing::Oldest).await else { return };
        let since = if session.kept { asked_at } else { Micros::ZERO };
        let since = self.watched.map_or(since, |watched| watched.since);
        let has_heard = !core.replicas().are_expected() || asked_at >= since + REPLICAS_HEARD_WITHIN;
        let reported_until = asked_at - unreported.backlog - CLOCK_ERROR;
        let knew_replicas = has_heard && !replicas.is_in_doubt();
        self.watched =
            Some(WatchedDataset { session, epoch, since, reported_until, alive_at: asked_at, knew_replicas });
        if self.lost.is_none() {
            replicas.forget_before(session.dataset_id, reported_until - COLLECTED_WITHIN);
        }
    }
}

/// Merges the usage totals that the member remembers with `all` those of its replicas. `None` unless they
/// reach back to the last complete report.
fn recover(
    region: &Region<impl Log, impl RegionStore>,
    of: &WatchedDataset,
    mut all: Vec<Answers>,
) -> Option<RecoveredTotals> {
    all.push(region.store().last_usage_totals(of.session.dataset_id, Micros::MAX)?);
    let (since, pool) = (all.iter().map(|answers| answers.since).fold(of.since, Ord::max), region.pool());
    let label_of = |bucket| {
        let period = pool.usage().row(bucket)?.period.clone();
        Some(UsageLabel { period, bucket, values: Values::default() }.encode().into())
    };
    (of.knew_replicas && since <= of.reported_until).then(|| merge(of, all, label_of))
}

/// Takes the latest total of each usage count. A call that settles an earlier charge carries no label, so
/// `label_of` finds one from the bucket's usage row.
///
/// A Redis that crashes may have run a call without answering it. So the buckets that were being charged are
/// still listed as possibly wrong.
fn merge(
    of: &WatchedDataset,
    all: Vec<Answers>,
    label_of: impl Fn(BucketId) -> Option<Bytes>,
) -> RecoveredTotals {
    let mut estimates = BTreeSet::new();
    let mut latest = BTreeMap::<BucketId, LastUsageTotal>::new();
    let (mut failures, mut answered_at) = (Vec::new(), Micros::ZERO);
    for (bucket, last) in all.into_iter().flat_map(|answers| answers.counts) {
        answered_at = answered_at.max(last.at);
        estimates.extend(EstimateLabel::marks(&last.label).then_some(bucket));
        if last.failed_at.is_positive() && last.failed_at + REFUNDED_WITHIN > of.reported_until {
            failures.push((bucket, last.failed_at));
        }
        if last.at > of.reported_until && latest.get(&bucket).is_none_or(|other| other.at < last.at) {
            latest.insert(bucket, last);
        }
    }
    for (bucket, last) in latest.iter_mut().filter(|(_, last)| last.label.is_empty()) {
        last.label = label_of(*bucket).unwrap_or_default();
    }
    // If the store ran on after a failed call, a total may include that call's charge, and lack its refund.
    let alive_at = of.alive_at.max(answered_at);
    let outlived = failures.iter().filter(|(_, at)| *at + CLOCK_ERROR < alive_at).map(|(bucket, _)| *bucket);
    let is_unusable = |last: &LastUsageTotal| last.is_order_unknown || last.label.is_empty();
    let unusable = latest.iter().filter(|(_, last)| is_unusable(last)).map(|(bucket, _)| *bucket);
    let mut doubted: BTreeSet<BucketId> = outlived.chain(unusable).collect();
    latest.retain(|bucket, _| !doubted.contains(bucket));
    doubted.extend(latest.keys().copied().chain(failures.iter().map(|(bucket, _)| *bucket)));
    let count =
        |(bucket, last): (_, LastUsageTotal)| StoredCount { bucket, total: last.total, label: last.label };
    RecoveredTotals {
        dataset_id: of.session.dataset_id,
        counts: latest.into_iter().map(count).collect(),
        doubted: doubted.difference(&estimates).copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each count has a bucket, the millisecond of its answer, its total, and the millisecond of a failure.
    fn answers(counts: &[(u8, i64, i64, i64)]) -> Answers {
        let count = |&(bucket, at, total, failed_at): &(u8, i64, i64, i64)| {
            let (at, failed_at) = (Micros::millis(at), Micros::millis(failed_at));
            (
                BucketId([bucket; 16]),
                LastUsageTotal { at, total, failed_at, label: "a label".into(), ..LastUsageTotal::default() },
            )
        };
        Answers { counts: counts.iter().map(count).collect(), ..Answers::default() }
    }

    const WATCHED: WatchedDataset = WatchedDataset {
        session: Session { nonce: 1, kept: false, dataset_id: 7 },
        epoch: 1,
        since: Micros::ZERO,
        reported_until: Micros::millis(9_000),
        alive_at: Micros::millis(9_500),
        knew_replicas: true,
    };

    fn totals(counts: &[StoredCount]) -> Vec<(u8, i64)> {
        counts.iter().map(|count| (count.bucket.0[0], count.total)).collect()
    }

    #[test]
    fn the_latest_total_counts_unless_it_may_include_a_call_that_failed() {
        let member = answers(&[(1, 8_000, 5, 0), (2, 9_900, 40, 0), (3, 9_800, 9, 9_600)]);
        let replica = answers(&[(2, 9_950, 30, 10_000)]);
        let RecoveredTotals { counts, doubted, .. } = merge(&WATCHED, vec![member, replica], |_| None);
        assert_eq!(totals(&counts), [(2, 30)]);
        assert_eq!(Vec::from_iter(doubted.iter().map(|bucket| bucket.0[0])), [2, 3]);
    }

    #[test]
    fn a_settlement_counts_if_the_log_has_its_row() {
        let mut settled = answers(&[(1, 9_900, 39, 0), (2, 9_900, 5, 0)]);
        settled.counts.iter_mut().for_each(|(_, last)| last.label.clear());
        let label_of = |bucket: BucketId| (bucket.0[0] == 1).then(|| "a row".into());
        assert_eq!(totals(&merge(&WATCHED, vec![settled], label_of).counts), [(1, 39)]);
    }
}
