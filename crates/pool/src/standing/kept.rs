//! The *kept parts* of standing allotments. A standing allotment is the tokens that a region gets in every
//! window of a short quota without asking. It applies up to the region's *cover*, a time that advances with
//! each heartbeat. Its kept part applies for an hour longer, so that a partitioned region can go on serving.
//!
//! A kept part that is reduced would thus count at its former size for an hour. The region shortens that time
//! with an [acknowledgement](AckKept).
//!
//! The pool counts at least what the region can take:
//!
//! - Both compare a window's start with the region's cover, and the region's copy of that is never the later
//!   one. No clock takes part.
//! - A region reads a larger part in the log, after the ledgers that were opened without it.
//! - A reduced part counts at its former size up to its cover at that time, or until the region acknowledges
//!   the reduction. That names the latest time which the region has reached, and frees only later windows.
//!
//! A region acknowledges at most once a minute, so parts that must move twice take minutes to settle.

use crate::entry::{AckKept, RegionId};
use crate::ledger_map::LedgerMap;
use crate::windows::latest_usable_window_start;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times::KEPT_IN_STORE;
use quorate_quota::policy::SHORT_WINDOW_MAX;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The kept parts of all standing allotments. Empty below feature level 7. Times are cluster times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptStandingParts {
    buckets: LedgerMap<SmallVec<[KeptStandingPart; 1]>>,
    /// For each region that has had a kept part: how many reductions it has acknowledged.
    regions: BTreeMap<RegionId, Reductions>,
    /// The policy ids of all `buckets`, and possibly some that no longer have a kept part.
    policies: BTreeSet<u32>,
}

/// The part of one region's standing allotment that outlasts its cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KeptStandingPart {
    region: RegionId,
    tokens: Tokens,
    /// The size before the last reduction. The region may take this much in windows that start before
    /// `former_before`, until it has read the reduction numbered `reduction`.
    former: Tokens,
    former_before: Micros,
    reduction: u64,
}

/// How far a region has acknowledged the reductions of its kept parts. Reductions are numbered from 1, and
/// `ended <= acked <= sealed <= made`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Reductions {
    /// The number of the region's latest reduction.
    made: u64,
    /// The reductions up to this number precede an irrevocable log entry. A daemon that has read that entry
    /// never forgets them.
    sealed: u64,
    /// The region applies the reductions up to this number in all windows that start after `entered`.
    acked: u64,
    /// The latest start of a window that the region may have entered when it last acknowledged.
    entered: Micros,
    /// The region applies the reductions up to this number in all windows that have not ended.
    ended: u64,
}

impl Reductions {
    /// The size that a kept `part` had before its reduction, if that still counts in a window with this
    /// `start`. Otherwise zero.
    fn former_in(&self, part: &KeptStandingPart, start: Micros) -> Tokens {
        let known = if start > self.entered { self.acked } else { self.ended };
        if part.reduction > known && start < part.former_before { part.former } else { Tokens::ZERO }
    }

    /// Whether the region should acknowledge further reductions. An acknowledgement replaces the last one, so
    /// the windows entered before that must have ended.
    fn awaits_ack(&self, now: Micros) -> bool {
        self.acked < self.made && self.entered + SHORT_WINDOW_MAX <= now
    }
}

/// The time until which a region with this `cover` may use its kept parts: they apply to windows that start
/// before it.
pub(super) fn kept_parts_apply_until(cover: Micros) -> Micros {
    cover + KEPT_IN_STORE
}

impl KeptStandingParts {
    fn part(&self, name: BucketId, region: RegionId) -> Option<&KeptStandingPart> {
        self.buckets.get(&name)?.iter().find(|part| part.region == region)
    }

    /// Whether the region has a kept part, or a former one that may still count.
    pub(super) fn has(&self, name: BucketId, region: RegionId) -> bool {
        self.part(name, region).is_some()
    }

    pub(super) fn may_have(&self, policy: u32) -> bool {
        self.policies.contains(&policy)
    }

    pub(super) fn held(&self, name: BucketId, region: RegionId) -> Tokens {
        self.part(name, region).map_or(Tokens::ZERO, |part| part.tokens)
    }

    /// The most that the region may take under its kept part in a window with this `start`. The caller checks
    /// that kept parts apply to that window.
    pub(super) fn counted(&self, name: BucketId, region: RegionId, start: Micros) -> Tokens {
        let Some((part, reductions)) = self.part(name, region).zip(self.regions.get(&region)) else {
            return Tokens::ZERO;
        };
        part.tokens.max(reductions.former_in(part, start))
    }

    /// Sets the kept part of a region that has this `cover`.
    pub(super) fn set(
        &mut self,
        (policy, name): (u32, BucketId),
        (region, cover): (RegionId, Micros),
        tokens: Tokens,
    ) {
        if self.held(name, region) == tokens {
            return;
        }
        self.policies.insert(policy);
        let reductions = self.regions.entry(region).or_default();
        let Some(parts) = self.buckets.get_or_insert_with(name, SmallVec::new) else { return };
        let Some(part) = parts.iter_mut().find(|part| part.region == region) else {
            return parts.push(KeptStandingPart { region, tokens, ..KeptStandingPart::default() });
        };
        if tokens < part.tokens && !planted(Bug::KeptStandingReducedAtOnce) {
            reductions.made = reductions.made.saturating_add(1);
            part.former = part.former.max(part.tokens);
            (part.former_before, part.reduction) = (kept_parts_apply_until(cover), reductions.made);
        }
        part.tokens = tokens;
    }

    /// Forgets the bucket's kept parts, and their former sizes, that count in no window running at `now`.
    pub(super) fn forget_ended(&mut self, name: BucketId, now: Micros) {
        let Some(parts) = self.buckets.get_mut(&name) else { return };
        for part in parts.iter_mut() {
            let reductions = self.regions.get(&part.region).copied().unwrap_or_default();
            part.former = reductions.former_in(part, now - SHORT_WINDOW_MAX);
        }
        parts.retain(|part| part.tokens.max(part.former).is_positive());
        if parts.is_empty() {
            self.buckets.remove(&name);
        }
        if self.len() == 0 {
            self.policies.clear();
        }
    }

    /// The regions that should send an acknowledgement, each with the number of reductions that it can name.
    pub(super) fn awaited(&self, now: Micros) -> impl Iterator<Item = (RegionId, u64)> {
        let awaited = self.regions.iter().filter(move |(_, reductions)| reductions.awaits_ack(now));
        awaited.map(|(region, reductions)| (*region, reductions.sealed))
    }

    pub(super) fn ack(&mut self, ack: &AckKept, now: Micros) {
        let Some(known) = self.regions.get_mut(&ack.region) else { return };
        if known.awaits_ack(now) && known.acked < ack.reductions && ack.reductions <= known.sealed {
            (known.ended, known.acked) = (known.acked, ack.reductions);
            known.entered = if planted(Bug::KeptStandingFreedMidWindow) {
                Micros::ZERO
            } else {
                latest_usable_window_start(ack.reached)
            };
        }
        known.sealed = known.made;
    }

    /// The number of buckets with a kept part.
    pub(super) fn len(&self) -> usize {
        self.buckets.len()
    }
}
