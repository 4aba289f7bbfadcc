//! Standing allotments: tokens that a region has in every window of a short quota, so that none starts cold.
//!
//! The pool takes them out of a window when it opens the window's ledger. The region reads them from its
//! local pool, and its store adds them once to the window's bucket. From there on they are an ordinary
//! allotment.
//!
//! A region uses one only in windows that start before its *cover*, a cluster time that each renewal of its
//! liveness moves on. So the pool needs no consent to reduce one: it counts the former amount up to the
//! current cover, and a region that reads a later cover has read the reduction too.

use super::entry::{RegionId, StandingAsk};
use super::ledger_map::LedgerMap;
use crate::bugs::{Bug, planted};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::lease_times::IDLE_LEASE_MAX;
use crate::quota::policy::SHORT_WINDOW_MAX;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// All regions together hold at most this part of the pool. The rest serves a request that lands elsewhere,
/// and a tenant whose region is lost.
const HELD_MAX_PERCENT: i64 = 75;
/// A region whose requests wait may hold all of windows this brief, if it is alone. They leave no time to
/// ask, and end with its cover if it is lost.
const BRIEF_WINDOW_MAX: Micros = Micros::seconds(2);
/// No cover moves on for this long after a request that could not name its bucket.
const PAUSE: Micros = Micros::seconds(600);
/// The time for one sweep of all buckets, and the most that one step reads.
const SWEEP_TIME: Micros = Micros::seconds(600);
const SWEEP_STEP_MAX: usize = 4_096;
/// Short of memory, a request ends the allotments of this many buckets, unless they are younger than a
/// window.
const SAVING_STEP: usize = 4;
/// The memory of a bucket with one holder.
const BUCKET_BYTES: usize = 112;

/// The standing allotments of all buckets. Their keys are the ids without a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StandingAllotments {
    buckets: LedgerMap<Holders>,
    covers: BTreeMap<RegionId, Micros>,
    /// In Raft time.
    paused_until: Micros,
    /// The sweep resumes after this bucket.
    sweep_after: Option<BucketId>,
}

/// A policy's id, and the version since which its limit is divided as it is.
pub(super) type Revision = (u32, u64);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Holders {
    /// The allotments were sized for this. Under another they still count, but no region uses them.
    revision: Revision,
    all: SmallVec<[Holder; 1]>,
}

/// One region's standing allotment. Times are cluster times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    region: RegionId,
    tokens: Tokens,
    asked_at: Micros,
    /// What the region may still take in windows that start before `former_before`.
    former: Tokens,
    former_before: Micros,
}

impl Holder {
    fn counted_in(&self, window: Window) -> Tokens {
        if window.start < self.former_before { self.tokens.max(self.former) } else { self.tokens }
    }

    fn reduce_to(&mut self, tokens: Tokens, covers: &BTreeMap<RegionId, Micros>) {
        if tokens < self.tokens && !planted(Bug::StandingReducedAtOnce) {
            self.former = self.former.max(self.tokens);
            self.former_before = covers.get(&self.region).copied().unwrap_or_default();
        }
        self.tokens = tokens;
    }

    /// Whether every window with the former amount has ended, however long the windows have been.
    fn has_only_tokens(&self, now: Micros) -> bool {
        self.former_before + SHORT_WINDOW_MAX <= now
    }
}

/// What the pool knows when a region asks for a larger standing allotment.
pub(super) struct Circumstances<'a> {
    pub(super) revision: Revision,
    /// The pool's part of each window.
    pub(super) pool: Tokens,
    pub(super) now: Micros,
    /// The window at `now`, and the regions that have asked for tokens in it.
    pub(super) window: Window,
    pub(super) active: &'a [RegionId],
}

impl Holders {
    /// Gives the region half of what nobody holds. If there is no room although its requests wait, makes
    /// some.
    fn enlarge(&mut self, ask: &StandingAsk, c: &Circumstances<'_>, covers: &BTreeMap<RegionId, Micros>) {
        if std::mem::replace(&mut self.revision, c.revision) != c.revision {
            self.all.iter_mut().for_each(|holder| holder.reduce_to(Tokens::ZERO, covers));
        }
        let others = || self.all.iter().filter(|holder| holder.region != ask.region);
        let is_alone = others().next().is_none() && c.active.iter().all(|region| *region == ask.region);
        let takes_all = ask.is_awaited && is_alone && c.window.length() <= BRIEF_WINDOW_MAX;
        let (most, step) = if takes_all { (100, 100) } else { (HELD_MAX_PERCENT, 50) };
        let room = Tokens::whole(c.pool.percent(most).floor())
            - others().map(|holder| holder.counted_in(c.window)).sum();
        let is_room_coming = others().any(|holder| holder.counted_in(c.window) > holder.tokens);
        let unheld = c.pool - self.all.iter().map(|holder| holder.tokens).sum();
        if !self.all.iter().any(|holder| holder.region == ask.region) {
            self.all.reserve_exact(1);
            self.all.push(Holder { region: ask.region, ..Holder::default() });
        }
        let Some(own) = self.all.iter_mut().find(|holder| holder.region == ask.region) else { return };
        let before = own.tokens;
        own.asked_at = c.now;
        if own.counted_in(c.window) > before && before.is_positive() {
            // The pool is reducing this allotment for another region. Growing it would take that room back.
            return;
        }
        own.tokens = (before + unheld.percent(step).ceil_to_whole()).min(room).max(before);
        if own.tokens > before || !ask.is_awaited || is_room_coming {
            return;
        }
        let can_spare = |holder: &&mut Holder| {
            let is_larger = holder.tokens.percent(50) > before;
            holder.region != ask.region
                && holder.has_only_tokens(c.now)
                && (is_larger || !c.active.contains(&holder.region))
        };
        if let Some(largest) = self.all.iter_mut().filter(can_spare).max_by_key(|holder| holder.tokens) {
            largest.reduce_to(Tokens::whole(largest.tokens.percent(50).floor()), covers);
        }
    }

    /// Ends the allotments that nobody has asked about since `idle_since`, and forgets what has run out.
    fn retire(&mut self, idle_since: Micros, now: Micros, covers: &BTreeMap<RegionId, Micros>) {
        for holder in &mut self.all {
            if holder.has_only_tokens(now) {
                holder.former = Tokens::ZERO;
            }
            if holder.asked_at < idle_since {
                holder.reduce_to(Tokens::ZERO, covers);
            }
        }
        self.all.retain(|holder| holder.tokens.max(holder.former).is_positive());
    }
}

impl StandingAllotments {
    /// Lets the region use its standing allotments in the windows that start before the cluster time `until`.
    pub(super) fn cover(&mut self, region: RegionId, until: Micros, raft_time: Micros) {
        if raft_time >= self.paused_until {
            let cover = self.covers.entry(region).or_default();
            *cover = until.max(*cover);
        }
    }

    /// Lets the covers run out. A replica of 0.2.0 knows only the ids of windows, and the pool can open a
    /// window under such an id only if no standing allotment applies to it.
    pub(super) fn pause(&mut self, raft_time: Micros) {
        self.paused_until = raft_time + PAUSE;
    }

    /// Whether some bucket may have a standing allotment in this window.
    pub(super) fn may_apply_to(&self, window: Window) -> bool {
        self.buckets.len() > 0 && self.covers.values().any(|cover| window.start < *cover)
    }

    /// The most that each region may take of the bucket in this window.
    pub(super) fn counted(&self, name: BucketId, window: Window) -> impl Iterator<Item = (RegionId, Tokens)> {
        let all = self.buckets.get(&name).into_iter().flat_map(|holders| &holders.all);
        all.filter(move |holder| self.is_covered(holder.region, window))
            .map(move |holder| (holder.region, holder.counted_in(window)))
            .filter(|(_, tokens)| tokens.is_positive())
    }

    /// The region's standing allotment of the bucket, if the policy has this `revision`.
    pub(super) fn held(&self, name: BucketId, revision: Revision, me: RegionId) -> Tokens {
        let holders = self.buckets.get(&name).filter(|holders| holders.revision == revision);
        let own = holders.and_then(|holders| holders.all.iter().find(|holder| holder.region == me));
        own.map_or(Tokens::ZERO, |own| own.tokens)
    }

    fn is_covered(&self, region: RegionId, window: Window) -> bool {
        self.covers.get(&region).is_some_and(|cover| window.start < *cover)
    }

    /// Enlarges the region's standing allotment of the bucket, as far as there is room.
    pub(super) fn enlarge(&mut self, name: BucketId, ask: &StandingAsk, c: &Circumstances<'_>) {
        let holders = if ask.saves_memory {
            self.retire(SAVING_STEP, c.now - SHORT_WINDOW_MAX, c.now);
            self.buckets.get_mut(&name)
        } else {
            self.buckets.get_or_insert_with(name, Holders::default)
        };
        if let Some(holders) = holders {
            holders.enlarge(ask, c, &self.covers);
        }
    }

    /// Ends idle allotments, of as many buckets as are due after `elapsed`.
    pub(super) fn sweep(&mut self, elapsed: Micros, now: Micros) {
        let all = i64::try_from(self.buckets.len()).unwrap_or(i64::MAX);
        let due = usize::try_from(elapsed.mul_div(all, SWEEP_TIME.0).0).unwrap_or(0);
        self.retire(due.saturating_add(1).min(SWEEP_STEP_MAX), now - IDLE_LEASE_MAX, now);
    }

    fn retire(&mut self, count: usize, idle_since: Micros, now: Micros) {
        let (mut last, mut empty) = (None, Vec::new());
        let after = self.sweep_after.filter(|_| self.buckets.after(self.sweep_after).next().is_some());
        for ((name, holders), left) in self.buckets.after_mut(after).zip((0..count).rev()) {
            last = (left == 0).then_some(*name);
            holders.retire(idle_since, now, &self.covers);
            empty.extend(holders.all.is_empty().then_some(*name));
        }
        self.sweep_after = last;
        empty.iter().for_each(|name| self.buckets.remove(name));
    }

    /// The number of buckets with a standing allotment.
    pub(super) fn len(&self) -> usize {
        self.buckets.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.len().saturating_mul(BUCKET_BYTES)
    }
}
