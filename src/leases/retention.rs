//! Extends the store's retention after a policy change, so that buckets stay until they are full under the
//! new policy.
//!
//! An absent bucket was then unused at the change and counts as new: see
//! [`InitialLevel::after_retained_change`]. That holds for [`SCAN_WITHIN`] after a change anyway, because the
//! store keeps full buckets for [`KEEP_MARGIN`].
//!
//! A scan of the store must extend all expiry times within that time. If the store is down or too large, the
//! region presumes that buckets expired early: see [`InitialLevel::after_change`] and
//! [`ActivePolicy::scan_deadlines`].
//!
//! A [`Note`] in the store tells later daemons the result.
//!
//! [`KEEP_MARGIN`]: crate::quota::bucket::KEEP_MARGIN

use crate::clock;
use crate::limiter::Core;
use crate::limiter::active::{ActivePolicies, ActivePolicy};
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{Generation, InitialLevel, ReserveShape};
use crate::store::RegionStore;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Decisions under the old policies may queue for 2 s and write to the store until this time. The scan must
/// see their writes.
pub(super) const SCAN_AFTER: Duration = Duration::from_millis(2_750);
/// The scan's deadline. A decision made just before it may reach the store equally late, and must still find
/// its bucket.
pub(super) const SCAN_WITHIN: Micros = Micros::millis(4_750);
/// The retry interval for a failed scan.
const RETRY: Duration = Duration::from_millis(100);

/// The retention scans, and the note that records their results.
#[derive(Default)]
pub(super) struct RetentionScans {
    /// Running scans. Each returns its deadline if it met it.
    pub(super) scans: JoinSet<Option<Micros>>,
    /// The deadlines of successful scans that the active policies do not yet reflect.
    finished: Vec<Micros>,
    /// The note in the store, or `None` until it is read.
    noted: Option<Note>,
    /// The note that the store should hold. `None` until the daemon has caught up with the policies and read
    /// the stored note, which it must not erase before.
    to_note: Option<Note>,
}

/// The level of absent buckets after each change whose scan has ended, which the pool cannot know. It is on
/// the store's clock, and `None` means full.
type Note = Vec<(Option<InitialLevel>, ShareChange)>;

/// Identifies a change of the region's share. A later daemon trusts the note if all fields still match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShareChange {
    policy: u32,
    rate: Rate,
    cap: Tokens,
    /// The pool's [initial level](crate::pool::Pool::initial_level). Its time identifies the change of the
    /// region's share.
    in_pool: InitialLevel,
}

impl ShareChange {
    pub(super) fn new(policy: u32, shape: ReserveShape, in_pool: InitialLevel) -> Self {
        Self { policy, rate: shape.rate, cap: shape.cap, in_pool }
    }
}

/// The region's new share of a policy, and the state of its store.
pub(super) struct RetentionChange {
    pub(super) shape: ReserveShape,
    pub(super) lent: bool,
    /// The pool's level for absent buckets, on the store's clock.
    pub(super) in_pool: Option<InitialLevel>,
    pub(super) generation: Generation,
    pub(super) now: Micros,
    /// The deadline of a scan for this change, on the daemon's clock.
    pub(super) deadline: Micros,
}

/// The level of a policy's absent buckets, and the scans that it depends on.
#[derive(Default)]
pub(super) struct AbsentBuckets {
    pub(super) initial: Option<InitialLevel>,
    /// See [`ActivePolicy::scan_deadlines`].
    pub(super) scan_deadlines: Vec<Micros>,
    /// See [`ActivePolicy::initial_if_overdue`].
    pub(super) initial_if_overdue: Option<InitialLevel>,
    /// If set, a new scan must extend the store's retention to this.
    pub(super) keep_for: Option<Micros>,
}

impl RetentionScans {
    /// Whether the active policies need a refresh because a scan has finished.
    pub(super) fn has_finished_scans(&self) -> bool {
        !self.finished.is_empty()
    }

    /// Records that the active policies reflect all finished scans. The store gets `note` next.
    pub(super) fn mark_applied(&mut self, note: Option<Note>) {
        self.finished.clear();
        self.to_note = note;
    }

    /// What the store's note says of absent buckets after this change.
    pub(super) fn noted(&self, change: &ShareChange) -> Option<AbsentBuckets> {
        let (initial, _) = self.noted.as_ref()?.iter().find(|(_, noted)| noted == change)?;
        Some(AbsentBuckets { initial: *initial, ..AbsentBuckets::default() })
    }

    pub(super) fn is_note_read(&self) -> bool {
        self.noted.is_some()
    }

    /// Call this when another daemon may have written the note.
    pub(super) fn forget_note(&mut self) {
        (self.noted, self.to_note) = (None, None);
    }

    /// Call this when the store has lost its data.
    pub(super) fn clear_note(&mut self) {
        self.noted = Some(Vec::new());
    }

    /// Works out the level of absent buckets when a policy changes from `before` to `next`.
    pub(super) fn absent(&self, before: Option<&ActivePolicy>, next: &RetentionChange) -> AbsentBuckets {
        let RetentionChange { shape, lent, in_pool, generation, now, deadline } = *next;
        let certain = |initial| AbsentBuckets { initial, ..AbsentBuckets::default() };
        let Some(before) = before else {
            return certain(InitialLevel::adopt(None, shape, lent, in_pool, generation, now));
        };
        let (old, mut initial) = (before.shape, before.initial);
        let mut scan_deadlines = before.scan_deadlines.clone();
        scan_deadlines.retain(|deadline| !self.finished.contains(deadline));
        if scan_deadlines.iter().any(|deadline| *deadline <= clock::now()) {
            scan_deadlines.clear();
            initial = before.initial_if_overdue;
        }
        let initial_if_overdue = if scan_deadlines.is_empty() { initial } else { before.initial_if_overdue };
        if old == shape {
            return AbsentBuckets { initial, scan_deadlines, initial_if_overdue, keep_for: None };
        }
        let initial_if_overdue =
            InitialLevel::adopt(Some((old, initial_if_overdue)), shape, lent, in_pool, generation, now);
        let mut keep_for = None;
        if shape.fills_later_than(old) {
            keep_for = shape.retention();
            if keep_for.is_none() {
                return certain(initial_if_overdue);
            }
            scan_deadlines.push(deadline);
        }
        let initial =
            InitialLevel::after_retained_change(old, shape, generation.initial_level(old, initial, now), now);
        AbsentBuckets { initial, scan_deadlines, initial_if_overdue, keep_for }
    }

    /// Starts a scan that extends the retention of all stored buckets to `keep_for`.
    pub(super) fn start_scan(
        &mut self,
        store: impl RegionStore,
        core: Arc<Core>,
        keep_for: Micros,
        deadline: Micros,
    ) {
        let changed_at = clock::now();
        self.scans.spawn(async move {
            sleep(SCAN_AFTER).await;
            let scan = async {
                while !core.replicas().has_fenced_changes_until(changed_at) {
                    sleep(RETRY).await;
                }
                loop {
                    match store.keep_for(keep_for).await {
                        Ok(kept) => return kept,
                        Err(error) => tracing::debug!(%error, "buckets cannot be kept for longer yet"),
                    }
                    sleep(RETRY).await;
                }
            };
            let result = timeout((deadline - clock::now()).or_zero().to_duration(), scan).await;
            // The process may have been paused since the scan ended.
            (result == Ok(true) && clock::now() < deadline).then_some(deadline)
        });
    }

    /// Records the result of a scan: its deadline if it met it.
    pub(super) fn on_scanned(&mut self, in_time: Option<Micros>) {
        if in_time.is_none() {
            tracing::info!(
                "could not extend the buckets' TTLs before a policy change, so new buckets start as if they had been used"
            );
        }
        self.finished.extend(in_time);
    }

    /// Reads the note of an earlier daemon, which the limiter waits for. Returns whether this call read it.
    pub(super) async fn read_note(&mut self, store: &impl RegionStore) -> bool {
        if self.is_note_read() {
            return false;
        }
        match store.read_note().await {
            // A note in a newer format counts as empty.
            Ok(note) => self.noted = Some(postcard::from_bytes(&note).unwrap_or_default()),
            Err(error) => tracing::debug!(%error, "what an earlier daemon noted cannot be read yet"),
        }
        self.is_note_read()
    }

    /// Writes the note for later daemons if it has changed.
    pub(super) async fn write_note(&mut self, store: &impl RegionStore) {
        let (Some(noted), Some(to_note)) = (&self.noted, &self.to_note) else { return };
        if noted == to_note {
            return;
        }
        let Ok(note) = postcard::to_stdvec(to_note) else { return };
        match store.write_note(note).await {
            Ok(()) => self.noted.clone_from(&self.to_note),
            Err(error) => tracing::debug!(%error, "nothing can be noted for later daemons yet"),
        }
    }
}

impl AbsentBuckets {
    /// The policy as it was in use, if it had buckets with a known initial level.
    pub(super) fn previous_policy(before: &ActivePolicies, id: u32) -> Option<&ActivePolicy> {
        // An unlimited policy has no buckets.
        before.policy(id).filter(|policy| !before.awaits_store && policy.bound().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::bucket::BucketId;
    use crate::quota::limit::{Limit, TokenBucket, Unit};
    use crate::quota::policy::{
        Charging, Division, KeyMatch, Mode, OnStoreFailure, Policy, Reserve, Share, ValueMatch,
    };
    use crate::telemetry::Metrics;
    use std::collections::BTreeMap;

    const NOW: Micros = Micros::seconds(1_000);

    fn shape(per_minute: i64, cap: i64) -> ReserveShape {
        ReserveShape { rate: Rate(per_minute * 1_000_000 / 60), cap: Tokens::whole(cap) }
    }

    /// An active policy with this shape and these absent buckets.
    fn in_use(shape: ReserveShape, absent: AbsentBuckets) -> ActivePolicy {
        let share = Share { rate: shape.rate, burst: shape.cap, overdraft: Tokens::ZERO };
        let (lease, pooled) = (Micros::ZERO, false);
        let division = Division { rate: shape.rate, burst: shape.cap, shares: vec![share], lease, pooled };
        let policy = Policy {
            name: "plan".into(),
            domain: "api".into(),
            matches: vec![KeyMatch { key: "tenant".into(), value: ValueMatch::Any }],
            limit: Limit::TokenBucket(TokenBucket { amount: 60, per: Unit::Minute, burst: 60 }),
            mode: Mode::Split,
            reserve: Reserve::default(),
            weights: BTreeMap::new(),
            charge: Charging::default(),
            wait: Micros::ZERO,
            on_store_failure: OnStoreFailure::Deny,
            shadow: false,
            calendar: None,
            gateway: None,
        };
        let metrics = Metrics::new("here");
        let mut policy =
            ActivePolicy::new(0, Arc::new(policy), Some(&division), share, absent.initial, &metrics);
        (policy.shape, policy.scan_deadlines, policy.initial_if_overdue) =
            (shape, absent.scan_deadlines, absent.initial_if_overdue);
        policy
    }

    fn next(shape: ReserveShape, deadline: Micros) -> RetentionChange {
        let generation = Generation { full: true, ..Generation::default() };
        // The pool knows nothing about the store, so it presumes the buckets empty.
        let in_pool = Some(InitialLevel { level: Tokens::ZERO, at: NOW });
        RetentionChange { shape, lent: false, in_pool, generation, now: NOW, deadline }
    }

    fn initial(policy: &ActivePolicy) -> Option<InitialLevel> {
        policy.take(BucketId::default(), Tokens::ZERO).charges[0].as_bucket().unwrap().initial
    }

    #[test]
    fn absent_buckets_stay_full_under_a_lower_limit_unless_the_scan_is_late() {
        let (minute, hour) = (shape(60, 60), shape(1, 60));
        let (later, past) = (clock::now() + Micros::seconds(3_600), clock::now() - Micros(1));
        let mut retention = RetentionScans::default();
        let before = || in_use(minute, AbsentBuckets::default());

        let changed = retention.absent(Some(&before()), &next(hour, later));
        assert_eq!(changed.keep_for, hour.retention());
        let changed = in_use(hour, changed);
        assert_eq!(initial(&changed), None, "absent buckets are full until the deadline");
        let same = in_use(hour, retention.absent(Some(&changed), &next(hour, later)));
        assert_eq!(initial(&same), None, "an unrelated change has no effect");
        assert_eq!(same.scan_deadlines, [later]);

        let overdue = in_use(hour, retention.absent(Some(&before()), &next(hour, past)));
        let presumed = initial(&overdue).expect("the scan is overdue");
        assert!(presumed.level < Tokens::whole(2), "{presumed:?}");
        let overdue = in_use(hour, retention.absent(Some(&overdue), &next(hour, later)));
        assert_eq!(initial(&overdue), Some(presumed), "the presumed level persists");
        assert!(overdue.scan_deadlines.is_empty());

        retention.finished.push(later);
        let scanned = in_use(hour, retention.absent(Some(&changed), &next(hour, later)));
        assert_eq!(initial(&scanned), None);
        assert!(scanned.scan_deadlines.is_empty());
        let back = retention.absent(Some(&scanned), &next(minute, later));
        assert_eq!((back.initial, back.keep_for), (None, None), "a faster refill needs no scan");
    }

    #[test]
    fn a_starting_daemon_uses_the_initial_level_of_the_pool() {
        let first = RetentionScans::default().absent(None, &next(shape(1, 60), Micros::MAX));
        assert_eq!(first.initial.map(|initial| initial.level), Some(Tokens::ZERO));
    }
}
