//! The region's view of *cluster time*: the wall-clock time that the regions agree on through Raft. It
//! decides the quota window of a request. An *anchor* pairs a cluster time with a reading of the daemon's
//! monotonic clock.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *member* is the region's Raft node,
//! and *replicas* are the region's other daemons.
//!
//! Cluster time ([`Cluster::time`](quorate_pool::Cluster::time)) arrives through the log, one
//! network trip late. The wall clock is more precise but may be wrong. The region therefore uses its
//! [`SteadyClock`], clamped to within half a second of cluster time. A partitioned region extrapolates the
//! last cluster time with its monotonic clock. The region goes back only with an operator's *set-back*, and
//! then forgets all earlier anchors.
//!
//! # Absent buckets
//!
//! An unused bucket is absent from the store and counts as full. A used bucket can be absent too, and must
//! not count as full:
//!
//! - The store lost its data after the window began. Each call passes the window's start, which the store
//!   compares with the age of its data.
//! - The bucket expired early. The store keeps it for `KEPT_FOR` past the window's end, as estimated at its
//!   last use. That estimate is too early if cluster time has since fallen behind: Raft time stops without a
//!   leader.
//!
//! The region therefore remembers the furthest that cluster time was ahead while it could have been in the
//! window (`FormerAnchor`). Until `KEPT_FOR` past the window's end by that time, the store holds every used
//! bucket. Replicas keep using a published anchor after its daemon has gone, so each daemon also remembers
//! the anchors that it finds published. A member also keeps the time that it has reached on its disk, for a
//! successor whose wall clock has been set back, and its anchors, for one that starts without a quorum.

mod stored;

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_clock::{self as clock, SteadyClock};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{StoreWindow, WindowStart};
use quorate_quota::calendar::{CLOCK_MISMATCH_MIN, Window};
use quorate_quota::limit::Period;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How far the region's time may differ from cluster time.
const CLOCK_SLACK: Micros = Micros::millis(500);
/// The store is told that a window starts this much earlier than it does. The region's clock and the store's
/// may each be off by `CLOCK_SLACK`.
const START_MARGIN: Micros = Micros(2 * CLOCK_SLACK.0);
/// The least time that the store keeps a bucket after its window ends. Older daemons write this much; the
/// current one writes more.
const KEPT_FOR: Micros = Micros::seconds(5);
/// The anchor is replaced only when it is off by this much. Concurrent requests thus compute the same window
/// start and can share a store call.
const ANCHOR_TOLERANCE: Micros = Micros::millis(50);

/// A starting daemon measures on its wall clock how far cluster time has fallen behind during an outage. It
/// trusts that clock only if the clock lags cluster time by at most this.
const TRUSTED_LAG: Micros = Micros::seconds(1);
/// How far cluster time is presumed to have fallen behind, if the wall clock lags by more than `TRUSTED_LAG`
/// and so cannot tell.
const PRESUMED_LOSS: Micros = Micros::seconds(60);
/// After an outage, a majority of regions may need this long to report their clocks.
const STARTUP_SETTLING: Micros = Micros::seconds(10);

/// How often a member saves [`ClusterTime::horizon`].
pub const SAVE_INTERVAL: Micros = Micros::seconds(1);

/// Beyond this many former anchors, the oldest two are merged.
const FORMER_MAX: usize = 8;

/// Cluster time as this region sees it.
#[derive(Debug, Default)]
pub struct ClusterTime {
    /// The current anchor and the earlier ones. They are kept even while `is_known` is false, because expiry
    /// times in the store derive from them.
    anchors: ArcSwapOption<Anchors>,
    /// The anchors that were last published to this member's replicas.
    published: ArcSwapOption<Anchors>,
    /// Whether `anchors` is current.
    is_known: AtomicBool,
    /// The latest result of [`Self::now`], which keeps the time from going back. When an operator sets
    /// cluster time back, the other array element is used from then on. So a request in flight cannot restore
    /// the former time.
    last: [AtomicI64; 2],
    /// The latest cluster time that any replaced anchor has given, or any anchor that replicas may use.
    reached: AtomicI64,
    /// The last [`Self::horizon`] that the region's previous daemon saved, or zero.
    inherited: AtomicI64,
    /// How often an operator has set cluster time back. All times in this struct date from after the last
    /// set-back.
    set_backs: AtomicU64,
    /// Held during a set-back, and while another task adds times that depend on `set_backs`.
    setting_back: Mutex<()>,
    steady: ArcSwap<SteadyClock>,
}

/// Ties cluster time to the daemon's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// Cluster time, in microseconds since the Unix epoch.
    pub wall: Micros,
    /// Cluster time as if it had never paused: see [`quorate_pool::Cluster::unpaused_time`].
    pub unpaused: Micros,
    /// The monotonic clock at the same moment.
    pub mono: Micros,
}

impl Anchor {
    fn at(&self, mono: Micros) -> Micros {
        self.wall + (mono - self.mono)
    }

    /// How far unpaused cluster time is ahead of the monotonic clock.
    fn ahead(&self) -> Micros {
        self.unpaused - self.mono
    }

    /// Whether the daemon's wall clock, which reads `own`, lags this anchor by more than `TRUSTED_LAG`. It
    /// then cannot show whether cluster time has fallen behind.
    fn is_ahead_of(&self, own: Micros) -> bool {
        own + TRUSTED_LAG < self.unpaused
    }

    /// Whether `new` agrees with this anchor to within [`ANCHOR_TOLERANCE`].
    fn is_near(&self, new: &Self) -> bool {
        let off = self.at(new.mono) - new.wall;
        let unpaused = (self.unpaused - self.wall) - (new.unpaused - new.wall);
        off.0.saturating_abs() < ANCHOR_TOLERANCE.0 && unpaused.0.saturating_abs() < ANCHOR_TOLERANCE.0
    }
}

/// The window that a request is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentWindow {
    /// The window's start and end.
    pub window: Window,
    /// The current cluster time.
    pub now: Micros,
    /// The window's start and end on the monotonic clock, from which the store tells whether an absent bucket
    /// is unused or lost.
    pub for_store: StoreWindow,
}

/// The current anchor, and the earlier ones that still matter.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "stored::StoredAnchors", into = "stored::StoredAnchors")]
pub struct Anchors {
    anchor: Anchor,
    /// The anchors that were further ahead than `anchor`, oldest first.
    former: Vec<FormerAnchor>,
    /// How often cluster time had been set back.
    set_backs: u64,
}

/// An earlier anchor that was ahead of the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormerAnchor {
    /// See [`Anchor::ahead`].
    ahead: Micros,
    /// The latest cluster time that this anchor has given. The region entered no later window with it.
    reached: Micros,
}

impl Anchors {
    /// The daemon's first anchor, taken when its wall clock reads `own`.
    ///
    /// The previous daemon may have reached a later cluster time than the cluster has now. Usually the wall
    /// clock shows that: it is ahead of cluster time until the other regions report their clocks. If the wall
    /// clock was set back, only the time that the previous daemon has `saved` shows it.
    fn first(anchor: Anchor, own: Micros, saved: Micros) -> Self {
        let before = match anchor.is_ahead_of(own) {
            true => anchor.unpaused + PRESUMED_LOSS,
            false => anchor.unpaused.max(own) + TRUSTED_LAG,
        };
        let (ahead, reached) = (before.max(saved) - anchor.mono, saved.max(anchor.wall + STARTUP_SETTLING));
        let former = FormerAnchor { ahead, reached };
        Self { anchor, former: vec![former], set_backs: 0 }
    }

    /// These anchors, converted to a monotonic clock that is `ahead` of their own.
    fn on_clock(&self, ahead: Micros) -> Self {
        let former = self.former.iter().map(|former| FormerAnchor { ahead: former.ahead - ahead, ..*former });
        let anchor = Anchor { mono: self.anchor.mono + ahead, ..self.anchor };
        Self { anchor, former: former.collect(), set_backs: self.set_backs }
    }

    /// These anchors with a new current `anchor`. The replaced anchor is kept among the former ones if it was
    /// further ahead.
    fn replaced_by(&self, anchor: Anchor) -> Self {
        let reached = self.anchor.at(anchor.mono) + CLOCK_SLACK + ANCHOR_TOLERANCE;
        let replaced = FormerAnchor { ahead: self.anchor.ahead(), reached };
        let mut former = self.former.clone();
        former.retain(|old| old.ahead > replaced.ahead || old.reached > replaced.reached);
        former.push(replaced);
        former.retain(|old| old.ahead > anchor.ahead());
        self.with_history(anchor, former)
    }

    /// Adds the anchors of `other` to the former anchors. `other` was in use until monotonic time `now`.
    fn merged_with(&self, other: &Self, now: Micros) -> Self {
        let last = FormerAnchor {
            ahead: other.anchor.ahead(),
            reached: other.anchor.at(now) + CLOCK_SLACK + ANCHOR_TOLERANCE,
        };
        let mut former = self.former.clone();
        for new in other.former.iter().copied().chain([last]) {
            // Anchors pass through the store's clock, which adds noise.
            let ahead = new.ahead - ANCHOR_TOLERANCE - ANCHOR_TOLERANCE;
            let is_known = former.iter().any(|old| old.ahead >= ahead && old.reached >= new.reached);
            if ahead > self.anchor.ahead() && !is_known {
                former.retain(|old| old.ahead > new.ahead || old.reached > new.reached);
                former.push(new);
            }
        }
        former.sort_by_key(|old| old.reached);
        self.with_history(self.anchor, former)
    }

    /// The `anchor` with these `former` ones, merged down to `FORMER_MAX`.
    fn with_history(&self, anchor: Anchor, mut former: Vec<FormerAnchor>) -> Self {
        while former.len() > FORMER_MAX {
            // Merge the oldest two, which affect only long windows.
            let oldest = former.remove(0);
            if let Some(next) = former.first_mut() {
                next.ahead = next.ahead.max(oldest.ahead);
                next.reached = next.reached.max(oldest.reached);
            }
        }
        Self { anchor, former, set_backs: self.set_backs }
    }

    /// Converts a window to the start and end that the store needs, at monotonic time `now`.
    fn for_store(&self, window: Window, now: Micros) -> StoreWindow {
        let ahead = self.anchor.ahead();
        let entered = self.former.iter().filter(|former| former.reached >= window.start);
        let furthest = entered.map(|former| former.ahead).fold(ahead, Micros::max);
        // The margin of 1/32 exceeds the clock drift over one window.
        let end = window.end - ahead + CLOCK_SLACK + window.length().mul_div(1, 32);
        if window.length() >= Period::Never.shortest() {
            return StoreWindow { start: WindowStart::Endless, end };
        }
        let may_have_expired = window.end - furthest + KEPT_FOR <= now;
        let start = WindowStart::At(window.start - furthest - START_MARGIN);
        StoreWindow { start: if may_have_expired { WindowStart::LongAgo } else { start }, end }
    }
}

impl ClusterTime {
    /// Sets the anchor, or marks cluster time as unknown.
    pub fn set_anchor(&self, anchor: Option<Anchor>) {
        if let Some(new) = anchor {
            self.update(new);
        }
        self.is_known.store(anchor.is_some(), Ordering::Release);
    }

    /// Sets an anchor that was taken after an operator had set cluster time back `set_backs` times. If that
    /// count is new, all earlier anchors are forgotten.
    pub fn set_anchor_after(&self, set_backs: u64, anchor: Anchor) {
        if set_backs == self.set_backs() {
            return self.set_anchor(Some(anchor));
        }
        let own = if self.anchors.load().is_some() {
            anchor.unpaused
        } else {
            self.steady.load().read_without_cluster_time()
        };
        self.set_back(Anchors { set_backs, ..Anchors::first(anchor, own, Micros::ZERO) });
    }

    fn set_back(&self, anchors: Anchors) {
        let (_lock, set_backs) = (self.lock_set_backs(), anchors.set_backs);
        self.published.store(None);
        self.anchors.store(Some(Arc::new(anchors)));
        for time in [self.last(set_backs), &self.reached, &self.inherited] {
            time.store(0, Ordering::Relaxed);
        }
        self.set_backs.store(set_backs, Ordering::Release);
        self.is_known.store(true, Ordering::Release);
    }

    /// How often an operator had set cluster time back when the last anchor was taken.
    #[must_use]
    pub fn set_backs(&self) -> u64 {
        self.set_backs.load(Ordering::Acquire)
    }

    fn lock_set_backs(&self) -> MutexGuard<'_, ()> {
        self.setting_back.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last(&self, set_backs: u64) -> &AtomicI64 {
        &self.last[usize::from(set_backs.is_multiple_of(2))]
    }

    /// Makes this read the `steady` clock instead of the plain wall clock.
    pub fn use_clock(&self, steady: Arc<SteadyClock>) {
        self.steady.store(steady);
    }

    #[must_use]
    pub fn steady_clock(&self) -> Arc<SteadyClock> {
        self.steady.load_full()
    }

    /// The anchors for a replica, tied to a clock that is `ahead` of this daemon's.
    #[must_use]
    pub fn export(&self, ahead: Micros) -> Option<Anchors> {
        self.read_anchors(|anchors| anchors.on_clock(ahead))
    }

    /// On a replica: adopts the anchors from its member's [`Self::export`].
    pub fn import(&self, anchors: &Anchors, ahead: Micros) {
        let (new, steady) = (anchors.on_clock(Micros::ZERO - ahead), self.steady_clock());
        steady.reset_if_time_was_set_back(new.set_backs);
        let mono = clock::now();
        steady.watch(mono, clock::wall(), Some(new.anchor.at(mono)));
        if new.set_backs != self.set_backs() {
            return self.set_back(new);
        }
        let merged = self.anchors.load().as_deref().map(|old| new.merged_with(old, clock::now()));
        self.anchors.store(Some(Arc::new(merged.unwrap_or(new))));
        self.is_known.store(true, Ordering::Release);
    }

    /// On a member: records the exported anchors that its replicas use, whichever daemon published them.
    pub fn set_published(&self, anchors: Option<&Anchors>, ahead: Micros) {
        let _lock = self.lock_set_backs();
        let anchors = anchors.filter(|anchors| anchors.set_backs == self.set_backs());
        let new = anchors.map(|anchors| Arc::new(anchors.on_clock(Micros::ZERO - ahead)));
        for used in [self.published.swap(new.clone()), new].into_iter().flatten() {
            self.note_reached(used.anchor.at(clock::now()));
            self.anchors.rcu(|own| own.as_ref().map(|own| Arc::new(own.merged_with(&used, clock::now()))));
        }
    }

    fn note_reached(&self, time: Micros) {
        self.reached.fetch_max(time.0, Ordering::Relaxed);
    }

    /// The latest cluster time that this daemon or its replicas have used, or zero. After a time without a
    /// leader, that may be later than the pool's time.
    #[must_use]
    pub fn reached(&self) -> Micros {
        let at = |anchors: &ArcSwapOption<Anchors>| Some(anchors.load().as_deref()?.anchor.at(clock::now()));
        let before = Micros(self.reached.load(Ordering::Relaxed));
        [&self.anchors, &self.published].into_iter().filter_map(at).fold(before, Micros::max)
    }

    /// An upper bound on the cluster time that this daemon reaches before it next saves this value. `None`
    /// while cluster time is unknown.
    #[must_use]
    pub fn horizon(&self) -> Option<Micros> {
        let inherited = Micros(self.inherited.load(Ordering::Relaxed));
        self.read_anchors(|anchors| {
            inherited.max(anchors.anchor.at(clock::now()) + CLOCK_SLACK + SAVE_INTERVAL + CLOCK_SLACK)
        })
    }

    /// Adopts the last [`Self::horizon`] of the region's previous daemon. Call this before the first anchor.
    pub fn inherit(&self, horizon: Micros) {
        self.inherited.store(horizon.0, Ordering::Relaxed);
        self.note_reached(horizon);
    }

    /// Adopts the previous daemon's count of set-backs. Call this with [`Self::inherit`], if that daemon has
    /// saved its anchors too.
    pub fn inherit_set_backs(&self, saved: &Anchors) {
        self.set_backs.store(saved.set_backs, Ordering::Release);
    }

    /// Continues from the last [`Self::export`] of the region's previous daemon, extrapolating as that daemon
    /// would have in a partition. Does nothing once this daemon has had an anchor.
    pub fn resume(&self, saved: &Anchors, ahead: Micros) {
        let (saved, mono) = (saved.on_clock(Micros::ZERO - ahead), clock::now());
        let anchor = Anchor { wall: saved.anchor.at(mono), unpaused: saved.anchor.ahead() + mono, mono };
        let mut resumed =
            self.first(anchor, self.steady.load().read_without_cluster_time()).merged_with(&saved, mono);
        if let Some(used) = self.published.load().as_deref() {
            resumed = resumed.merged_with(used, mono);
        }
        let resumed = Arc::new(resumed);
        if self.anchors.rcu(|old| old.clone().or_else(|| Some(Arc::clone(&resumed)))).is_none() {
            self.is_known.store(true, Ordering::Release);
        }
    }

    fn first(&self, anchor: Anchor, own: Micros) -> Anchors {
        let saved = Micros(self.inherited.load(Ordering::Relaxed));
        Anchors { set_backs: self.set_backs(), ..Anchors::first(anchor, own, saved) }
    }

    fn update(&self, new: Anchor) {
        let own = self.steady.load().read_without_cluster_time() - (clock::now() - new.mono);
        match self.anchors.load().as_deref() {
            Some(old) => self.note_reached(old.anchor.at(new.mono)),
            None if new.is_ahead_of(own) => self.note_reached(new.wall + PRESUMED_LOSS),
            None => {}
        }
        self.anchors.rcu(|old| {
            let anchors = match old {
                Some(old) if old.anchor.is_near(&new) => return Some(Arc::clone(old)),
                Some(old) => old.replaced_by(new),
                None => self.first(new, own),
            };
            let merged = self.published.load().as_deref().map(|used| anchors.merged_with(used, new.mono));
            Some(Arc::new(merged.unwrap_or(anchors)))
        });
    }

    fn read_anchors<T>(&self, read: impl FnOnce(&Anchors) -> T) -> Option<T> {
        let known = self.is_known.load(Ordering::Acquire);
        if known { self.anchors.load().as_deref().map(read) } else { None }
    }

    /// Microseconds since the Unix epoch, or `None` while cluster time is unknown.
    #[must_use]
    pub fn now(&self) -> Option<Micros> {
        let (last, mono) = (self.last(self.set_backs()), clock::now());
        let extrapolated = self.read_anchors(|anchors| anchors.anchor.at(mono))?;
        let now = self
            .steady
            .load()
            .at(mono, clock::wall())
            .max(extrapolated - CLOCK_SLACK)
            .min(extrapolated + CLOCK_SLACK);
        Some(Micros(last.fetch_max(now.0, Ordering::Relaxed)).max(now))
    }

    /// Whether a window that the region has entered is over, or lies ahead again after a set-back.
    #[must_use]
    pub fn has_left(&self, window: Window) -> bool {
        self.now().is_some_and(|now| {
            window.end <= now || self.set_backs() > 0 && now + CLOCK_MISMATCH_MIN < window.start
        })
    }

    /// The window's start and end in the form that the store needs. `None` while cluster time is unknown.
    #[must_use]
    pub fn for_store(&self, window: Window) -> Option<StoreWindow> {
        self.read_anchors(|anchors| anchors.for_store(window, clock::now()))
    }

    /// The store presumes a quota's counts lost if the window started at or before the returned time.
    /// `emptied_at` is the monotonic time at which the store lost its data.
    #[must_use]
    pub fn latest_lost_window_start(&self, emptied_at: Micros) -> Option<Micros> {
        self.read_anchors(|anchors| emptied_at + anchors.anchor.ahead() + START_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_testing::clock::follow_tokio;

    const NOON: Micros = Micros::seconds(1_800_014_400);
    const MINUTE: Window = Window { start: NOON, end: Micros(NOON.0 + 60_000_000) };

    fn at(wall: Micros) -> Option<Anchor> {
        Some(Anchor { wall, unpaused: wall, mono: clock::now() })
    }

    /// An anchor `seconds` after noon, with cluster time `lost` seconds behind. The monotonic clock reads 0
    /// at noon.
    fn noon(seconds: i64, lost: i64) -> Anchor {
        let wall = NOON + Micros::seconds(seconds - lost);
        Anchor { wall, unpaused: wall, mono: Micros::seconds(seconds) }
    }

    fn started(anchor: Anchor) -> Anchors {
        Anchors::first(anchor, anchor.unpaused, Micros::ZERO)
    }

    fn start_of(window: StoreWindow) -> Micros {
        let WindowStart::At(start) = window.start else { panic!("{window:?}") };
        start
    }

    /// Whether a store that has kept its data treats the window's absent buckets as full.
    fn is_full(anchors: &Anchors, window: Window, seconds: i64) -> bool {
        anchors.for_store(window, Micros::seconds(seconds)).start != WindowStart::LongAgo
    }

    fn current_window(time: &ClusterTime, period: Period) -> Option<CurrentWindow> {
        let now = time.now()?;
        let window = period.window_at(now);
        Some(CurrentWindow { window, now, for_store: time.for_store(window)? })
    }

    #[test]
    fn a_window_that_replicas_entered_early_does_not_start_again() {
        follow_tokio();
        let window = Window { start: NOON + Micros::seconds(30), end: NOON + Micros::seconds(33) };
        let export = |wall| started(at(wall).unwrap());
        let (earlier, later) = (export(NOON + Micros::seconds(60)), export(NOON));
        let [member, replica, unaware] = [(); 3].map(|()| ClusterTime::default());
        member.import(&later, Micros::ZERO);
        member.set_published(Some(&earlier), Micros::ZERO);
        replica.import(&earlier, Micros::ZERO);
        replica.import(&later, Micros::ZERO);
        unaware.import(&later, Micros::ZERO);
        let is_full = |time: ClusterTime| time.for_store(window).unwrap().start != WindowStart::LongAgo;
        assert_eq!([member, replica, unaware].map(is_full), [false, false, true]);
    }

    #[test]
    fn the_wall_clock_is_clamped_to_cluster_time() {
        follow_tokio();
        let time = ClusterTime::default();
        assert_eq!((time.now(), current_window(&time, Period::Never)), (None, None));
        let own = clock::wall();
        time.set_anchor(at(own + Micros::millis(300)));
        assert!(time.now().is_some_and(|now| now - own < Micros::millis(300)), "the wall clock is used");
        time.set_anchor(at(own + Micros::seconds(7_200)));
        let now = time.now().unwrap();
        let expected = own + Micros::seconds(7_200) - CLOCK_SLACK;
        assert!(now >= expected && now < expected + Micros::seconds(5), "a late clock is clamped");
        time.set_anchor(at(own));
        assert!(time.now().unwrap() >= now, "time never goes back");
        let window = Period::Length { seconds: 60 }.window_at(now);
        let began = start_of(time.for_store(window).unwrap());
        let extrapolated = clock::now() - (clock::wall() - window.start);
        assert!(
            extrapolated - began > Micros::seconds(7_190),
            "the region entered the window two hours early"
        );
        time.set_anchor(None);
        assert_eq!(time.now(), None);
    }

    #[test]
    fn a_set_back_forgets_the_future_also_of_replicas() {
        follow_tokio();
        let (own, hour) = (clock::wall(), Micros::seconds(3_600));
        let sent = |time: &ClusterTime| {
            postcard::from_bytes::<Anchors>(
                &postcard::to_stdvec(&time.export(Micros::ZERO).unwrap()).unwrap(),
            )
            .unwrap()
        };
        let [member, replica] = [(); 2].map(|()| ClusterTime::default());
        member.set_anchor(at(own + hour));
        let future = sent(&member);
        replica.import(&future, Micros::ZERO);
        let entered =
            [&member, &replica].map(|time| Period::Length { seconds: 60 }.window_at(time.now().unwrap()));
        member.set_anchor_after(1, at(own).unwrap());
        member.set_published(Some(&future), Micros::ZERO);
        replica.import(&sent(&member), Micros::ZERO);
        for (time, entered) in [&member, &replica].into_iter().zip(entered) {
            assert!(time.now().unwrap().max(time.reached()) < own + PRESUMED_LOSS && time.has_left(entered));
            let running = current_window(time, Period::Length { seconds: 60 }).unwrap();
            assert_ne!(running.for_store.start, WindowStart::LongAgo);
        }
    }

    #[test]
    fn the_time_reached_covers_former_anchors_and_replicas() {
        follow_tokio();
        let (own, hour) = (clock::wall(), Micros::seconds(3_600));
        let lead = |time: &ClusterTime| (time.reached() - own).0 / PRESUMED_LOSS.0;
        let [member, publisher, restarted] = [(); 3].map(|()| ClusterTime::default());
        assert_eq!(member.reached(), Micros::ZERO);
        member.set_anchor(at(own));
        assert_eq!(lead(&member), 0);
        member.set_anchor(at(own + hour));
        member.set_anchor(at(own));
        assert_eq!(lead(&member), 60);
        publisher.set_anchor(at(own));
        publisher.set_published(Some(&started(at(own + hour).unwrap())), Micros::ZERO);
        publisher.set_published(None, Micros::ZERO);
        assert_eq!(lead(&publisher), 60);
        restarted.set_anchor(at(own + hour));
        assert_eq!(lead(&restarted), 61, "its wall clock cannot tell how far the last daemon got");
    }

    #[test]
    fn a_window_prolonged_by_paused_time_does_not_refill() {
        let stands_still = |seconds| Anchor { wall: NOON, ..noon(seconds, 0) };
        let time = started(noon(-1_000, 0)).replaced_by(stands_still(20));
        let began = start_of(time.for_store(MINUTE, Micros::seconds(20)));
        assert!(began <= Micros::ZERO, "a pause does not move the window's start");
        assert!(is_full(&time, MINUTE, 64), "the store still holds used buckets");
        assert!(!is_full(&time, MINUTE, 65), "used buckets may have expired");
    }

    #[test]
    fn absent_buckets_stay_full_until_used_ones_may_expire() {
        // The leader changes two seconds after noon. Ten seconds are lost until the regions report their
        // clocks.
        let time = started(noon(-1_000, 0)).replaced_by(noon(2, 10));
        assert!((2..65).all(|seconds| is_full(&time, MINUTE, seconds)));
        assert!(!is_full(&time, MINUTE, 65), "used buckets may have expired");
        // Repeated losses do not accumulate.
        let mut time = time.replaced_by(noon(4, 0));
        for minute in 1..1_000 {
            time = time.replaced_by(noon(minute * 60 + 2, 10));
            let window = Window {
                start: NOON + Micros::seconds(minute * 60),
                end: NOON + Micros::seconds(minute * 60 + 60),
            };
            assert!((2..65).all(|seconds| is_full(&time, window, minute * 60 + seconds)));
            assert!(!is_full(&time, window, minute * 60 + 65));
            time = time.replaced_by(noon(minute * 60 + 4, 0));
            assert!(time.former.len() <= FORMER_MAX);
        }
    }

    #[test]
    fn lost_time_does_not_affect_later_windows() {
        let time = started(noon(-1_000, 0)).replaced_by(noon(2, 600));
        let later = Window { start: MINUTE.end, end: MINUTE.end + MINUTE.length() };
        // The window lasts from 660 to 720 s after noon.
        assert!((660..724).all(|seconds| is_full(&time, later, seconds)));
        assert!(!is_full(&time, MINUTE, 65));
        // Its start does not move earlier either.
        let began = start_of(time.for_store(later, Micros::seconds(700)));
        assert_eq!(began, Micros::seconds(660) - CLOCK_SLACK - CLOCK_SLACK);
    }

    #[test]
    fn old_anchors_are_merged() {
        let year = Window { start: NOON - Micros::seconds(1_000_000), end: MINUTE.end };
        let mut time = started(noon(0, 0));
        // Each step loses one second for good.
        for lost in 1..30 {
            time = time.replaced_by(noon(lost, lost));
        }
        assert_eq!(time.former.len(), FORMER_MAX);
        assert!(is_full(&time, year, 63));
        assert!(!is_full(&time, year, 66), "the window is over by the oldest anchor");
    }

    #[test]
    fn a_restart_costs_nothing_if_no_time_was_lost() {
        let anchor = noon(50, 0);
        for off in [-900, 0, 900].map(Micros::millis) {
            let time = Anchors::first(anchor, anchor.unpaused + off, Micros::ZERO);
            assert!((50..60).all(|seconds| is_full(&time, MINUTE, seconds)), "{off:?}");
        }
        // All regions were down for an hour. Cluster time is an hour behind until they report their clocks.
        let time = Anchors::first(noon(3_600, 3_600), NOON + Micros::seconds(3_600), Micros::ZERO);
        assert!(!is_full(&time, MINUTE, 3_600));
        // A wall clock that is wrong cannot show whether time was lost.
        let time = Anchors::first(anchor, anchor.unpaused - Micros::seconds(30), Micros::ZERO);
        assert!(!is_full(&time, MINUTE, 50));
        let later = Window { start: MINUTE.end + STARTUP_SETTLING, end: MINUTE.end + MINUTE.length() };
        assert!(is_full(&time, later, 100), "later windows are unaffected");
    }

    #[test]
    fn small_drift_does_not_move_the_window() {
        follow_tokio();
        let time = ClusterTime::default();
        time.set_anchor(at(clock::wall()));
        let period = Period::Calendar(quorate_quota::limit::Unit::Year);
        let first = current_window(&time, period).unwrap();
        let (start, end) = (start_of(first.for_store), first.for_store.end);
        let kept = first.window.length().mul_div(1, 32);
        assert!(end - start >= first.window.length() + kept + CLOCK_SLACK + CLOCK_SLACK + CLOCK_SLACK);
        for drift in 0..20 {
            let wall = clock::wall() + Micros::millis(drift);
            let drifted = Anchor { wall, unpaused: wall, mono: clock::now() };
            time.set_anchor(Some(drifted));
            assert_eq!(current_window(&time, period).unwrap().for_store, first.for_store);
        }
    }
}
