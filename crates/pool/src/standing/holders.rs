//! Sizes the standing allotments of one bucket: the tokens that regions get in every window without asking.
//!
//! A *holder* is a region that has such an allotment. It may use it in windows that start before its *cover*,
//! a time that advances with each of its heartbeats. The *kept part* of an allotment lasts an hour longer.

use super::Covers;
use super::kept::KeptStandingParts;
use crate::allocate::offer::max_min;
use crate::entry::{RegionId, StandingAllotmentRequest};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::SHORT_WINDOW_MAX;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The standing allotments of all regions together are at most this percentage of the pool. The rest serves
/// requests that arrive in another region, and tenants whose usual region has failed.
const STANDING_MAX_PERCENT: i64 = 75;
/// In windows up to this long, the only active region may hold the whole pool if its requests wait. Such
/// windows leave no time for a lease request, and the allotment ends with the cover if the region is lost.
const BRIEF_WINDOW_MAX: Micros = Micros::seconds(2);

/// A policy's id, and the version in which the division of its limit among the regions last changed.
pub(crate) type DivisionVersion = (u32, u64);

/// The regions that have a standing allotment of one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holders {
    /// The division of the limit that the allotments were sized for. Once the policy is divided differently,
    /// the pool still counts them, but no region uses them.
    revision: DivisionVersion,
    all: SmallVec<[StandingHolder; 1]>,
}

/// One region's standing allotment. Times are cluster times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StandingHolder {
    region: RegionId,
    tokens: Tokens,
    /// When the region last asked for a larger allotment.
    asked_at: Micros,
    /// The allotment before it was reduced. The region may still take this much in windows that start before
    /// `former_before`.
    former: Tokens,
    former_before: Micros,
}

impl StandingHolder {
    fn counted_in(&self, window: Window) -> Tokens {
        if window.start < self.former_before { self.tokens.max(self.former) } else { self.tokens }
    }

    fn reduce_to(&mut self, tokens: Tokens, covers: &Covers) {
        if tokens < self.tokens && !planted(Bug::StandingReducedAtOnce) {
            self.former = self.former.max(self.tokens);
            self.former_before = covers.of(self.region);
        }
        self.tokens = tokens;
    }

    /// Whether all windows in which the amount before the last reduction applied have ended, whatever their
    /// length.
    fn has_former_amount_ended(&self, now: Micros) -> bool {
        self.former_before + SHORT_WINDOW_MAX <= now
    }
}

/// The inputs for sizing one bucket's standing allotments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AllotmentSizing {
    pub(crate) revision: DivisionVersion,
    /// The pool's part of each window. `None` if requests may override the limit, so that only the next
    /// request can tell.
    pub(crate) pool: Option<Tokens>,
    pub(crate) scale: Scale,
    /// The percentage of `pool` that all regions together may go on using while they are partitioned.
    pub(crate) kept_percent: i64,
    /// Whether the regions' kept parts are divided fairly among them. See
    /// [`LEVEL_SHARED_KEPT_PARTS`](crate::entry::LEVEL_SHARED_KEPT_PARTS).
    pub(crate) divides_kept_parts_fairly: bool,
    /// The running window.
    pub(crate) window: Window,
}

impl AllotmentSizing {
    fn part(&self, percent: i64) -> Option<Tokens> {
        Some(self.scale.down(self.pool?.percent(percent)))
    }

    fn is_brief(&self) -> bool {
        self.window.length() <= BRIEF_WINDOW_MAX
    }
}

impl Holders {
    pub(super) fn policy(&self) -> u32 {
        self.revision.0
    }

    /// The most that each region may take in this window, if its cover reaches that far.
    pub(super) fn counted_in(&self, window: Window) -> impl Iterator<Item = (RegionId, Tokens)> {
        self.all.iter().map(move |holder| (holder.region, holder.counted_in(window)))
    }

    /// The region's standing allotment. `None` unless it has one under this `revision`.
    pub(super) fn held(&self, revision: DivisionVersion, region: RegionId) -> Option<Tokens> {
        let own = self.all.iter().find(|holder| holder.region == region)?;
        (self.revision == revision).then_some(own.tokens)
    }
}

/// Resizes the standing allotments of one bucket at cluster time `now`. It ensures that a region's kept part
/// never exceeds its allotment, and that the region stays listed while the pool counts its kept part.
pub(super) struct BucketResizer<'a> {
    pub(super) name: BucketId,
    pub(super) holders: &'a mut Holders,
    pub(super) kept: &'a mut KeptStandingParts,
    pub(super) covers: &'a Covers,
    pub(super) now: Micros,
}

impl BucketResizer<'_> {
    /// Caps each region's allotment at the amount that `most` returns, in the order in which the regions
    /// first asked.
    fn reduce(&mut self, mut most: impl FnMut(&StandingHolder) -> Tokens) {
        let bucket = (self.holders.policy(), self.name);
        for holder in &mut self.holders.all {
            holder.reduce_to(holder.tokens.min(most(holder)), self.covers);
            let kept = self.kept.held(self.name, holder.region).min(holder.tokens);
            self.kept.set(bucket, (holder.region, self.covers.of(holder.region)), kept);
        }
    }

    pub(super) fn end(&mut self, is_ended: impl Fn(RegionId) -> bool) {
        self.reduce(|holder| if is_ended(holder.region) { Tokens::ZERO } else { Tokens::MAX });
    }

    /// Ends all allotments if they were sized for another division of the limit than `revision`.
    pub(super) fn revise(&mut self, revision: DivisionVersion) {
        if std::mem::replace(&mut self.holders.revision, revision) != revision {
            self.end(|_| true);
        }
    }

    /// Fits the allotments into a pool that has shrunk, and their kept parts to the policy.
    pub(super) fn fit(&mut self, sizing: &AllotmentSizing) {
        let mut left =
            sizing.part(if sizing.is_brief() { 100 } else { STANDING_MAX_PERCENT }).unwrap_or(Tokens::MAX);
        self.reduce(|holder| {
            let tokens = holder.tokens.min(left);
            left -= tokens;
            tokens
        });
        let kept_max =
            if sizing.kept_percent == 0 { Some(Tokens::ZERO) } else { sizing.part(sizing.kept_percent) };
        if let Some(most) = kept_max {
            self.keep(most, sizing);
        }
    }

    /// Sets each region's kept part to as much of its allotment as fits. All kept parts together stay within
    /// `most`.
    fn keep(&mut self, most: Tokens, sizing: &AllotmentSizing) {
        let (name, window, mut left) = (self.name, sizing.window, most);
        for (&StandingHolder { region, tokens, .. }, share) in
            self.holders.all.iter().zip(self.shares(most, sizing))
        {
            let room = most - self.others(region).map(|other| self.kept_part_in_window(other, window)).sum();
            // Do not enlarge an unreachable region's kept part: it would not learn of that, and the other
            // regions would lack the tokens.
            let wanted = if self.is_heard(region) { tokens.min(room) } else { Tokens::ZERO };
            let kept = self.kept.held(name, region).max(wanted).min(share).min(left);
            left -= kept;
            self.kept.set((self.holders.policy(), name), (region, self.covers.of(region)), kept);
        }
    }

    /// The largest kept part for each holder: a max-min fair share of what unreachable regions leave of
    /// `most`. A share is limited by the holder's allotment, which reflects its demand.
    fn shares(&self, most: Tokens, sizing: &AllotmentSizing) -> Vec<Tokens> {
        let (all, scale) = (|| self.holders.all.iter(), sizing.scale);
        if !sizing.divides_kept_parts_fairly {
            return all().map(|_| Tokens::MAX).collect();
        }
        let silent = all().filter(|holder| !self.is_heard(holder.region));
        let left = most - silent.map(|holder| self.kept.held(self.name, holder.region)).sum();
        let wanted =
            all().map(|holder| if self.is_heard(holder.region) { scale.count(holder.tokens) } else { 0 });
        let shares = all().zip(max_min(scale.count(left.or_zero()), wanted));
        shares
            .map(
                |(holder, share)| {
                    if self.is_heard(holder.region) { scale.tokens(share) } else { Tokens::MAX }
                },
            )
            .collect()
    }

    fn others(&self, region: RegionId) -> impl Iterator<Item = &StandingHolder> {
        self.holders.all.iter().filter(move |holder| holder.region != region)
    }

    /// Whether the region has renewed its liveness recently enough that its cover is still in the future.
    fn is_heard(&self, region: RegionId) -> bool {
        self.now < self.covers.of(region)
    }

    fn kept_part_in_window(&self, holder: &StandingHolder, window: Window) -> Tokens {
        self.kept.counted(self.name, holder.region, window.start)
    }

    /// Enlarges the asking region's standing allotment by half of the pool that no region holds. If nothing
    /// fits although requests wait there, shrinks another region's allotment. The `active` regions have asked
    /// for tokens in the running window.
    pub(super) fn enlarge(
        &mut self,
        ask: &StandingAllotmentRequest,
        sizing: &AllotmentSizing,
        active: &[RegionId],
    ) {
        let (window, others) = (sizing.window, || self.others(ask.region));
        let is_alone = others().next().is_none() && active.iter().all(|region| *region == ask.region);
        let takes_all = ask.is_awaited && is_alone && sizing.is_brief();
        let (most, step) = if takes_all { (100, 100) } else { (STANDING_MAX_PERCENT, 50) };
        let Some((pool, most)) = sizing.pool.zip(sizing.part(most)) else { return };
        let counted =
            |holder: &StandingHolder| holder.counted_in(window).max(self.kept_part_in_window(holder, window));
        let room = most - others().map(counted).sum();
        let is_room_coming = others().any(|holder| counted(holder) > holder.tokens);
        let all = &mut self.holders.all;
        let unheld = pool - all.iter().map(|holder| holder.tokens).sum();
        if !all.iter().any(|holder| holder.region == ask.region) {
            all.reserve_exact(1);
            all.push(StandingHolder { region: ask.region, ..StandingHolder::default() });
        }
        let Some(own) = all.iter_mut().find(|holder| holder.region == ask.region) else { return };
        let before = own.tokens;
        own.asked_at = self.now;
        if own.counted_in(window) > before && before.is_positive() {
            // The pool is reducing this allotment for another region. Growing it would take that room back.
            return;
        }
        own.tokens = (before + sizing.scale.up(unheld.percent(step))).min(room).max(before);
        if own.tokens == before && ask.is_awaited && !is_room_coming {
            self.make_room((ask.region, before), sizing, active);
        }
    }

    /// Halves the largest allotment that another region can spare, to make room for the `region` that holds
    /// only `held`.
    fn make_room(
        &mut self,
        (region, held): (RegionId, Tokens),
        sizing: &AllotmentSizing,
        active: &[RegionId],
    ) {
        let depends_on_kept_part = |region| {
            !self.is_heard(region)
                && self.kept.has(self.name, region)
                && self.covers.keeps(region, sizing.window)
        };
        let can_spare = |holder: &&StandingHolder| {
            let is_larger = holder.tokens.percent(50) > held;
            holder.has_former_amount_ended(self.now)
                && !depends_on_kept_part(holder.region)
                && (is_larger || !active.contains(&holder.region))
        };
        if let Some(&largest) = self.others(region).filter(can_spare).max_by_key(|holder| holder.tokens) {
            let half = sizing.scale.down(largest.tokens.percent(50));
            self.reduce(|holder| if holder.region == largest.region { half } else { Tokens::MAX });
        }
    }

    /// Ends the allotments that no region has asked for since `idle_since`, and forgets former amounts that
    /// no longer apply. Returns whether any region still has an allotment.
    pub(super) fn retire(&mut self, idle_since: Micros) -> bool {
        for holder in self.holders.all.iter_mut().filter(|holder| holder.has_former_amount_ended(self.now)) {
            holder.former = Tokens::ZERO;
        }
        self.kept.forget_ended(self.name, self.now);
        self.reduce(|holder| if holder.asked_at < idle_since { Tokens::ZERO } else { Tokens::MAX });
        self.holders.all.retain(|holder| {
            holder.tokens.max(holder.former).is_positive() || self.kept.has(self.name, holder.region)
        });
        !self.holders.all.is_empty()
    }
}
