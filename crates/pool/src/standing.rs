//! Standing allotments: tokens that a region gets in every window of a short quota without asking. Its first
//! requests in a window then need not wait for a lease.
//!
//! The pool deducts these tokens when it opens the window's ledger (its record of who holds what). The region
//! reads them from its own copy of the pool, and its store (its Redis) adds them once to the window's bucket.
//! From then on they are like any tokens that the region has requested.
//!
//! A region uses a standing allotment only in windows that start before its *cover*. The cover is a cluster
//! time that advances whenever the region renews its liveness (its heartbeat). So the pool needs no consent
//! to reduce an allotment: it counts the former amount up to the current cover, and a region that reads a
//! later cover has read the reduction too. An allotment's *kept part* applies for an hour beyond the cover,
//! so that a partitioned region can go on serving.
//!
//! A bucket's limit may fall without a change of the policy, through a customer's plan or an override. So a
//! region takes at most the pool's part of the limit as it knows it, less what its copy of the pool counts
//! for the other regions. The region with the latest copy counts at least what each of the others takes.
//! Together they therefore stay within the limit that this region knows.
//!
//! Leasing short windows as slots that free at the window's end would keep the bound too, but replace
//! nothing. Top-ups, overrides, corrections and debts belong to one window, so each would still need its
//! ledger.

mod holders;
mod kept;

use super::entry::{AckKept, RegionId, StandingAllotmentRequest};
use super::ledger_map::LedgerMap;
use holders::{BucketResizer, Holders};
use kept::{KeptStandingParts, kept_parts_apply_until};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::lease_times::IDLE_LEASE_MAX;
use quorate_quota::policy::SHORT_WINDOW_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) use holders::{AllotmentSizing, DivisionVersion};

/// How long no region's cover advances after a lease request that lacked its bucket's id without a window.
/// Only earlier releases send such requests.
const PAUSE: Micros = Micros::seconds(600);
/// The time that one sweep for idle allotments takes to visit all buckets.
const SWEEP_TIME: Micros = Micros::seconds(600);
/// The most buckets that one step of the sweep visits.
const SWEEP_STEP_MAX: usize = 4_096;
/// When memory is short, each request for a standing allotment visits this many buckets. It ends those of
/// their allotments that no region has asked for within the last window.
const LOW_MEMORY_SWEEP_STEP: usize = 4;
/// The approximate memory for a bucket in which one region has a standing allotment. A kept part takes as
/// much again.
const BUCKET_BYTES: usize = 112;

/// The standing allotments of all buckets, keyed by the bucket's id without a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StandingAllotments {
    buckets: LedgerMap<Holders>,
    covers: Covers,
    /// No cover advances before this Raft time.
    paused_until: Micros,
    /// The sweep resumes after this bucket.
    sweep_after: Option<BucketId>,
    kept: KeptStandingParts,
}

/// [`StandingAllotments`] in snapshot format 10, which has no kept parts.
pub(super) type StandingV10 = (LedgerMap<Holders>, Covers, Micros, Option<BucketId>);

impl From<StandingV10> for StandingAllotments {
    fn from((buckets, covers, paused_until, sweep_after): StandingV10) -> Self {
        Self { buckets, covers, paused_until, sweep_after, kept: KeptStandingParts::default() }
    }
}

/// Each region's cover: it may use standing allotments in windows that start before this cluster time. Covers
/// only grow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Covers(BTreeMap<RegionId, Micros>);

impl Covers {
    fn of(&self, region: RegionId) -> Micros {
        self.0.get(&region).copied().unwrap_or_default()
    }

    /// Whether the region's standing allotments apply to the window.
    fn reach(&self, region: RegionId, window: Window) -> bool {
        window.start < self.of(region)
    }

    /// Whether the kept parts of the region's standing allotments apply to the window.
    fn keeps(&self, region: RegionId, window: Window) -> bool {
        window.start < kept_parts_apply_until(self.of(region))
    }
}

impl StandingAllotments {
    /// Lets the region use its standing allotments in the windows that start before the cluster time `until`.
    pub(super) fn cover(&mut self, region: RegionId, until: Micros, raft_time: Micros) {
        if raft_time >= self.paused_until {
            let cover = self.covers.0.entry(region).or_default();
            *cover = until.max(*cover);
        }
    }

    /// Stops the regions' covers from advancing for a while, so that all standing allotments run out. The
    /// logs of earlier releases have lease requests that give only the id of one window. The pool can open a
    /// window from that id alone only if no standing allotment applies to it.
    pub(super) fn pause(&mut self, raft_time: Micros) {
        self.paused_until = raft_time + PAUSE;
    }

    /// Whether some bucket of the policy may have a standing allotment in this window.
    pub(super) fn may_apply_to(&self, policy: u32, window: Window) -> bool {
        let applies = |&region: &RegionId| {
            self.covers.reach(region, window)
                || self.kept.may_have(policy) && self.covers.keeps(region, window)
        };
        self.buckets.len() > 0 && self.covers.0.keys().any(applies)
    }

    /// The most standing tokens that each region may take in this window of the bucket `name`.
    pub(super) fn counted(&self, name: BucketId, window: Window) -> impl Iterator<Item = (RegionId, Tokens)> {
        let all = self.buckets.get(&name).into_iter().flat_map(move |holders| holders.counted_in(window));
        let covered = move |(region, tokens): (RegionId, Tokens)| {
            let kept = self.kept.counted(name, region, window.start);
            (region, self.covered(region, window, (tokens.max(kept), kept)))
        };
        all.map(covered).filter(|(_, tokens)| tokens.is_positive())
    }

    /// The standing tokens that the region may use in the window: the `whole` allotment within its cover, the
    /// `kept` part for an hour beyond, and then none.
    fn covered(&self, region: RegionId, window: Window, (whole, kept): (Tokens, Tokens)) -> Tokens {
        if self.covers.reach(region, window) {
            return whole;
        }
        if self.covers.keeps(region, window) { kept } else { Tokens::ZERO }
    }

    /// The standing tokens that the region `me` may take in a window. `revision` identifies how the policy's
    /// limit is divided now, and `pool` is the pool's part of the window.
    pub(super) fn usable(
        &self,
        (name, window): (BucketId, Window),
        (revision, pool): (DivisionVersion, Tokens),
        me: RegionId,
    ) -> Tokens {
        let Some(held) = self.buckets.get(&name).and_then(|holders| holders.held(revision, me)) else {
            return Tokens::ZERO;
        };
        if planted(Bug::StandingBeyondCover) {
            return held;
        }
        // The bucket's limit may have fallen since the allotments were sized.
        let others = self.counted(name, window).filter(|(region, _)| *region != me);
        let room = (pool - others.map(|(_, tokens)| tokens).sum()).or_zero();
        let room = if planted(Bug::StandingAboveLimit) { Tokens::MAX } else { room };
        self.covered(me, window, (held, self.kept.held(name, me))).min(room)
    }

    /// Enlarges the region's standing allotment of the bucket, as far as there is room.
    pub(super) fn enlarge(
        &mut self,
        name: BucketId,
        ask: &StandingAllotmentRequest,
        (sizing, active): (&AllotmentSizing, &[RegionId]),
        now: Micros,
    ) {
        let holders = if ask.saves_memory {
            self.walk(LOW_MEMORY_SWEEP_STEP, now, |bucket| bucket.retire(now - SHORT_WINDOW_MAX));
            self.buckets.get_mut(&name)
        } else {
            self.buckets.get_or_insert_with(name, Holders::default)
        };
        let Some(holders) = holders else { return };
        let mut bucket = BucketResizer { name, holders, kept: &mut self.kept, covers: &self.covers, now };
        bucket.revise(sizing.revision);
        bucket.enlarge(ask, sizing, active);
    }

    /// Shrinks a bucket's standing allotments to fit its present limit and policy. Without a `sizing` they
    /// end.
    pub(super) fn fit(&mut self, name: BucketId, sizing: Option<AllotmentSizing>, now: Micros) {
        let Some(holders) = self.buckets.get_mut(&name) else { return };
        let mut bucket = BucketResizer { name, holders, kept: &mut self.kept, covers: &self.covers, now };
        let Some(sizing) = sizing else { return bucket.end(|_| true) };
        bucket.revise(sizing.revision);
        bucket.fit(&sizing);
    }

    /// Ends all allotments of a region that leaves.
    pub(super) fn end_all_of(&mut self, region: RegionId, now: Micros) {
        for (&name, holders) in self.buckets.after_mut(None) {
            BucketResizer { name, holders, kept: &mut self.kept, covers: &self.covers, now }
                .end(|of| of == region);
        }
    }

    /// Ends idle standing allotments in the next buckets of the sweep, as many as are due after the time
    /// `elapsed`. Returns the visited buckets with their policy ids.
    pub(super) fn sweep(&mut self, elapsed: Micros, now: Micros) -> Vec<(u32, BucketId)> {
        let all = i64::try_from(self.buckets.len()).unwrap_or(i64::MAX);
        let due = usize::try_from(elapsed.mul_div(all, SWEEP_TIME.0).0).unwrap_or(0);
        let mut swept = Vec::new();
        self.walk(due.saturating_add(1).min(SWEEP_STEP_MAX), now, |bucket| {
            swept.push((bucket.holders.policy(), bucket.name));
            bucket.retire(now - IDLE_LEASE_MAX)
        });
        swept
    }

    /// Visits the next `count` buckets of the sweep, and drops those for which `retain` returns false.
    fn walk(&mut self, count: usize, now: Micros, mut retain: impl FnMut(&mut BucketResizer<'_>) -> bool) {
        let (mut last, mut empty) = (None, Vec::new());
        let after = self.sweep_after.filter(|_| self.buckets.after(self.sweep_after).next().is_some());
        for ((&name, holders), left) in self.buckets.after_mut(after).zip((0..count).rev()) {
            last = (left == 0).then_some(name);
            if !retain(&mut BucketResizer { name, holders, kept: &mut self.kept, covers: &self.covers, now })
            {
                empty.push(name);
            }
        }
        self.sweep_after = last;
        empty.iter().for_each(|name| self.buckets.remove(name));
    }

    /// The regions that should acknowledge reductions of their kept parts with an [`AckKept`], each with the
    /// number to send as `reductions`.
    pub(super) fn awaited(&self, now: Micros) -> impl Iterator<Item = (RegionId, u64)> {
        self.kept.awaited(now)
    }

    pub(super) fn ack(&mut self, ack: &AckKept, now: Micros) {
        self.kept.ack(ack, now);
    }

    /// The buckets with a standing allotment, as pairs of policy id and bucket.
    pub(super) fn names(&self) -> impl Iterator<Item = (u32, BucketId)> {
        self.buckets.iter().map(|(name, holders)| (holders.policy(), *name))
    }

    /// The number of buckets with a standing allotment.
    pub(super) fn len(&self) -> usize {
        self.buckets.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.len().saturating_add(self.kept.len()).saturating_mul(BUCKET_BYTES)
    }
}
