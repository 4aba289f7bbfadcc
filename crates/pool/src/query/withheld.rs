//! Finds the tokens that quotas *withhold* in their running windows. After a data loss, a restore or a change
//! of shares, nobody knows whether they were spent, so they count as spent. A *give-back* makes them
//! available again.
//!
//! A region's *store* is its Redis, and an *allotment* is the tokens that it has leased of a quota.

use super::statements::CLOCK_SLACK;
use crate::Pool;
use crate::entry::{Gaps, LEVEL_RECOVERS_LOST_TOKENS, RegionId};
use crate::members::Member;
use crate::windows::{WindowsUntil, last_end};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::counted::CountKind;
use quorate_quota::limit::{Amount, Limit};
use quorate_quota::policy::{
    Division, Holdings, OnStoreFailure, Policy, RegionName, SHORT_WINDOW_MAX, Share, ShortfallCause, advance,
};
use std::sync::Arc;

/// The part of a policy's limit that its buckets cannot use for now, because it may have been spent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Withholding {
    /// See [`PolicyView::id`](crate::PolicyView::id).
    pub id: u32,
    pub policy: Arc<str>,
    /// The most that a bucket with the policy's default limit lacks, not counting lost allotments.
    pub tokens: Tokens,
    /// The most that a bucket lacks because of lost allotments. Together with `tokens`, at most `whole`.
    pub allotted: Tokens,
    /// The quota or burst, with its overshoot.
    pub whole: Tokens,
    /// The unit of these amounts: whole tokens or millionths.
    pub scale: Scale,
    /// The cluster time at which the whole limit is available again.
    pub until: Micros,
    /// If some customers' windows count from their own start dates: the value of `until` for the buckets that
    /// follow the calendar.
    pub calendar_until: Option<Micros>,
    pub causes: Vec<WithheldBy>,
    /// Whether the tokens can be given back now. False for sliding limits in `split` mode, until the cause
    /// has settled, and during another give-back.
    pub can_be_given_back: bool,
    /// Whether the tokens can be given back at all. False for sliding limits in `split` mode.
    pub can_ever_be_given_back: bool,
    /// The policy keeps usage, so a give-back deducts what each bucket has reported as used.
    pub knows_usage: bool,
    /// The usage proves what nearly all buckets have spent, so they can get the rest without an operator.
    pub is_counted: bool,
    /// Set if the only buckets that still lack tokens are those whose usage may have been lost: their number,
    /// and the sum of those tokens. `allotted` and `whole` then describe the bucket that lacks the most.
    pub in_doubt: Option<(usize, Tokens)>,
}

impl Withholding {
    /// Whether the tokens stay withheld for over a minute beyond the cluster time `now`. Otherwise they are
    /// neither shown nor given back.
    #[must_use]
    pub fn lasts(&self, now: Micros) -> bool {
        self.until - now > SHORT_WINDOW_MAX
    }

    /// Whether regions give back, without an operator, what a data loss takes from this policy. Never for
    /// token buckets and short windows, which soon recover anyway. Nor for a sliding limit in `split` mode,
    /// whose shares the pool cannot restore.
    #[must_use]
    pub fn ends_by_itself(policy: &Policy) -> bool {
        let Limit::Quota(quota) = policy.limit else { return false };
        let has_holdings = policy.period().is_some() || policy.slides_over().is_some();
        policy.on_store_failure == OnStoreFailure::AllowAndCount
            && has_holdings
            && quota.per.shortest() > SHORT_WINDOW_MAX
    }
}

/// Why tokens are withheld.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WithheldBy {
    /// The region's store has lost its data.
    DataLoss(RegionName),
    /// The policy's shares, its time zone or the regions have changed.
    Change,
    Restore,
}

/// One cause's part of a [`Withholding`].
pub(super) struct WithheldPart {
    cause: WithheldBy,
    tokens: Tokens,
    /// The tokens are withheld in the windows that began by this cluster time.
    at: WindowsUntil,
}

/// A quota, sliding limit or concurrency limit of one size, with its oldest running window. It computes the
/// tokens that this window withholds.
pub(super) struct RunningLimit<'a> {
    pool: &'a Pool,
    id: u32,
    policy: &'a Policy,
    now: Micros,
    start: Micros,
    /// `None` if each bucket has windows of its own.
    end: Option<Micros>,
    /// How the limit would be divided among pool and regions if nothing were withheld.
    entitled: Division,
    /// What the pool and the regions actually have in place of `entitled`, and in which windows.
    held: Option<(Holdings, WindowsUntil)>,
}

impl Pool {
    /// What each quota withholds at cluster time `now`, in the order of the policies. Token buckets follow.
    #[must_use]
    pub fn withheld(&self, now: Micros) -> Vec<Withholding> {
        let quotas = RunningLimit::all(self, now).filter(|limit| limit.policy.permits().is_none());
        let of_quota = |quota: RunningLimit<'_>| {
            quota.withholding_of_any_size().or_else(|| self.withheld_in_doubt(quota.id, now))
        };
        let all = quotas.filter_map(of_quota).chain(self.withheld_by_moves(now));
        all.map(|part| Withholding {
            can_be_given_back: part.can_be_given_back && !self.is_scanning_buckets(),
            ..part
        })
        .collect()
    }

    /// The tokens that one quota withholds from every one of its buckets.
    pub(super) fn withholding_of(&self, id: u32, now: Micros) -> Option<Withholding> {
        RunningLimit::of(self, id, &self.limits.policies.policy(id)?.limit, now)?.withholding_of_any_size()
    }
}

impl<'a> RunningLimit<'a> {
    pub(super) fn all(pool: &'a Pool, now: Micros) -> impl Iterator<Item = Self> {
        pool.policies().filter_map(move |view| Self::of(pool, view.id, &view.policy.limit, now))
    }

    /// The running window of the policy's buckets that have this `limit`.
    pub(super) fn of(pool: &'a Pool, id: u32, limit: &Limit, now: Micros) -> Option<Self> {
        let (limits, slot) = (&pool.limits, pool.limits.policies.slot(id)?);
        let (policy, division): (&Policy, _) = (slot.policy()?, slot.division());
        let has_anchors = limits.customers.has_anchors() && policy.plans.is_some();
        let (start, end) = match policy.period().zip(policy.window_at(now)) {
            Some((period, window)) if has_anchors && period.follows_anchors() => {
                (now - window.length(), None)
            }
            Some((_, window)) => (window.start, Some(window.end)),
            None => (now - policy.slides_over().or_else(|| Some(CountKind::of(policy)?.1))?, None),
        };
        let held = match (limits.holdings(slot, limit, Some(start)), limits.schedule(id)) {
            (Some(held), _) if policy.slides_over().is_some() => {
                let until = match WindowsUntil::stored(limits.layouts().get(&id)?.capped_until()) {
                    WindowsUntil::Before(end) if pool.is_settled() => {
                        WindowsUntil::Before(start + (end - pool.cluster.raft_time))
                    }
                    _ => WindowsUntil::Unsettled,
                };
                let is_restored = pool.is_restored() && !held.pool.1.is_positive();
                Some((Holdings { lack: is_restored.then_some(ShortfallCause::Restored), ..held }, until))
            }
            _ if !slot.has_windows() => None,
            (Some(held), Some(schedule)) => {
                let before =
                    schedule.newest_layout_start().unwrap_or_default().min(now - CLOCK_SLACK - Micros(1));
                let is_settled = pool.is_settled() && schedule.awaited_version().is_none();
                Some((held, if is_settled { WindowsUntil::Before(before) } else { WindowsUntil::Unsettled }))
            }
            (Some(held), None) => {
                let until = WindowsUntil::stored(limits.layouts().get(&id)?.capped_before());
                Some((Holdings { lack: Some(limits.caps.lack(id)), ..held }, until))
            }
            (None, _) => limits.capped_holdings(slot, start),
        };
        let entitled = limits.entitled(slot, limit, Some(start)).or_else(|| division.cloned())?;
        Some(Self { pool, id, policy, now, start, end, entitled, held })
    }

    /// What is withheld from the policy's own limit, or else from the largest limit that a customer could
    /// have.
    fn withholding_of_any_size(&self) -> Option<Withholding> {
        self.withholding().or_else(|| self.withholding_of_largest_limit())
    }

    pub(super) fn withholding(&self) -> Option<Withholding> {
        self.sum(self.moved().into_iter().chain(self.lost()).chain(self.unlisted_data_losses()).collect())
    }

    /// What is withheld from the largest limit that a customer could have. The policy's own limit may be too
    /// small to lack a token, while its customers' limits lack many. Prepaid credit has no reserves, so its
    /// size makes no difference.
    fn withholding_of_largest_limit(&self) -> Option<Withholding> {
        let Self { pool, id, policy, now, .. } = *self;
        if policy.plans.is_none() || policy.is_prepaid() || self.held.is_none() || !self.recovers_losses() {
            return None;
        }
        let largest = policy.limit.resized(Amount::Quota(policy.limit.size_max(policy.mode)), policy.mode)?;
        let found = Self::of(pool, id, &largest, now)?.withholding()?;
        Some(Withholding { tokens: Tokens::ZERO, allotted: Tokens::ZERO, whole: self.whole(), ..found })
    }

    fn recovers_losses(&self) -> bool {
        self.pool.cluster.feature_level() >= LEVEL_RECOVERS_LOST_TOKENS
    }

    pub(super) fn whole(&self) -> Tokens {
        self.entitled.burst + self.entitled.overshoot()
    }

    /// Adds up the `parts`. `None` if there are none.
    pub(super) fn sum(&self, parts: Vec<WithheldPart>) -> Option<Withholding> {
        let (now, at, whole) = (self.now, parts.iter().map(|part| part.at).max()?, self.whole());
        let tokens = parts.iter().map(|part| part.tokens).sum::<Tokens>().min(whole);
        let last = if let WindowsUntil::Before(at) = at { at } else { now };
        let on_calendar = if self.end.is_none() { self.policy.window_at(last) } else { None };
        Some(Withholding {
            id: self.id,
            policy: Arc::clone(&self.policy.name),
            tokens,
            allotted: self.pool.ledgers.lost.of(self.id, now).min(whole - tokens),
            whole,
            scale: self.policy.scale,
            until: self.end.unwrap_or(last + (now - self.start)),
            calendar_until: on_calendar.map(|window| window.end),
            causes: parts.into_iter().map(|part| part.cause).collect(),
            can_be_given_back: self.held.is_some() && at < WindowsUntil::Before(now - CLOCK_SLACK),
            can_ever_be_given_back: self.held.is_some(),
            knows_usage: self.knows_usage(),
            is_counted: self.knows_usage() && self.pool.is_counted_since(self.id, self.start),
            in_doubt: None,
        })
    }

    fn knows_usage(&self) -> bool {
        self.entitled.pooled && self.policy.keeps_usage.is_some()
    }

    /// The share of the limit that a region actually has, and the windows for which that holds.
    fn share(&self, region: RegionId) -> Option<(Share, WindowsUntil)> {
        let Self { pool, id, start, now, .. } = *self;
        let Some((held, until)) = &self.held else {
            // When a share of a sliding or concurrency limit moves, the region must wait for one window or
            // permit lifetime.
            let cap = pool.initial_level(id, region).filter(|_| !pool.has_full_reserves(self.policy))?;
            let (share, at) =
                (Share { burst: cap.level, ..Share::default() }, now + (cap.at - pool.cluster.raft_time));
            return (start < at).then_some((share, WindowsUntil::Before(at)));
        };
        Some(match pool.limits.late_regions.until(id, region).filter(|late| start < *late) {
            Some(late) => (Share::default(), WindowsUntil::Before(late).max(*until)),
            None => (held.share(region.0.into()), *until),
        })
    }

    /// The tokens that pool and regions lack since a restore from backup, or since a change has moved shares
    /// between them.
    pub(super) fn moved(&self) -> Option<WithheldPart> {
        let held = self.held.as_ref().map(|(held, _)| held);
        let cause = match held.and_then(|held| held.lack) {
            Some(ShortfallCause::Undecided) => return None,
            Some(ShortfallCause::Restored) => WithheldBy::Restore,
            Some(ShortfallCause::Moved) | None => WithheldBy::Change,
        };
        let tokens = held.map_or(Tokens::ZERO, |held| (self.entitled.pool().1 - held.pool.1).or_zero());
        let mut part = WithheldPart { cause, tokens, at: WindowsUntil::Before(Micros::ZERO) };
        for member in self.pool.cluster.holders() {
            let Some((share, until)) = self.share(member.id) else { continue };
            part.tokens += (self.entitled.share(member.id.0.into()).cap() - share.cap()).or_zero();
            part.at = part.at.max(until);
        }
        part.tokens.is_positive().then_some(part)
    }

    /// The regions whose stores lack a part of the window, each with the end of that part.
    fn gaps(&self) -> impl Iterator<Item = (Member, Gaps, Micros)> {
        let cluster = &self.pool.cluster;
        cluster.holders().filter_map(|member| {
            let (gaps, until) = cluster.gaps(member.id).zip(cluster.lost_until(member.id, self.start))?;
            Some((member, gaps, until))
        })
    }

    /// The data losses that [`Self::lost`] misses although allotments were lost. Either the region reported
    /// its loss only after a later loss was given back, or the loss is less than a token of the policy's own
    /// limit.
    fn unlisted_data_losses(&self) -> Vec<WithheldPart> {
        let cluster = &self.pool.cluster;
        let is_missed = self.recovers_losses()
            && self.pool.ledgers.lost.has_any(self.id, self.now)
            && self.lost().next().is_none()
            // Until a region has described its store's data, its former data may still be in use.
            && cluster.holders().all(|member| cluster.gaps(member.id).is_some());
        let part = |(member, _, at): (Member, Gaps, Micros)| WithheldPart {
            cause: WithheldBy::DataLoss(member.name),
            tokens: Tokens::ZERO,
            at: WindowsUntil::Before(at),
        };
        if is_missed { self.gaps().map(part).collect() } else { Vec::new() }
    }

    /// The tokens that are withheld because a store has lost a part of the window, or a removed region held
    /// prepaid credit.
    fn lost(&self) -> impl Iterator<Item = WithheldPart> {
        let lost = self
            .gaps()
            .filter_map(|(member, gaps, at)| Some((self.lost_share(member.id, gaps, at)?, member.name, at)));
        let gone =
            self.pool.removed_regions_with_credit(self.id).filter(|member| !self.is_given_back(member.id));
        lost.chain(gone.map(|member| (Tokens::ZERO, member.name, self.start))).map(|(tokens, name, at)| {
            WithheldPart { cause: WithheldBy::DataLoss(name), tokens, at: WindowsUntil::Before(at) }
        })
    }

    fn is_given_back(&self, region: RegionId) -> bool {
        self.pool
            .limits
            .given_back
            .of(self.id)
            .is_some_and(|give_back| give_back.has_reserve(region, self.start))
    }

    /// The tokens that a region lacks since it lost its data at cluster time `at`. `None` if nothing is left
    /// to give back.
    fn lost_share(&self, region: RegionId, gaps: Gaps, at: Micros) -> Option<Tokens> {
        let Self { pool, id, policy, start, .. } = *self;
        let Some((held, _)) = &self.held else {
            return Some(self.entitled.share(region.0.into()).burst).filter(|share| share.is_positive());
        };
        let (share, is_new) = (self.share(region)?.0.burst, pool.limits.given_back_at(id) < Some(at));
        if policy.slides_over().is_some() {
            // Nothing is known of a lost lease but that it was within the pool.
            return is_new.then_some(share + held.pool.1);
        }
        let tokens = match self.entitled.pooled {
            true if self.is_given_back(region) => Tokens::ZERO,
            true => share,
            false if !is_new => Tokens::ZERO,
            false if held.has_had_pool || start <= gaps.accounts => share,
            false if gaps.has_advances => advance(share, last_end(policy, start)? - start, policy.scale),
            false => Tokens::ZERO,
        };
        let knows_allotments =
            self.knows_usage() || pool.tracks_lost_credit(id) || pool.ledgers.lost.of(id, at).is_positive();
        (tokens.is_positive() || is_new && knows_allotments).then_some(tokens)
    }
}
