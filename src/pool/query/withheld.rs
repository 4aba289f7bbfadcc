//! Finds what the quotas withhold of their running windows, because it may have been spent.

use crate::pool::Pool;
use crate::pool::entry::{Gaps, RegionId};
use crate::pool::windows::last_end;
use crate::quota::amount::{Micros, Scale, Tokens};
use crate::quota::counted::CountKind;
use crate::quota::policy::{Division, Policy, RegionName, Schedule, Share, advance};
use std::sync::Arc;

/// A region counts a window from a time that it gives back only if its store's data is older by this.
const CLOCK_SLACK: Micros = Micros::seconds(3);

/// The part of a quota that its buckets cannot use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Withholding {
    /// See [`PolicyView::id`](crate::pool::PolicyView::id).
    pub id: u32,
    pub policy: Arc<str>,
    /// The most that a bucket of the policy's own size lacks, besides allotments that were lost.
    pub tokens: Tokens,
    /// The most that one lacks of such allotments. With `tokens`, at most `whole`.
    pub allotted: Tokens,
    /// The quota, with its overshoot.
    pub whole: Tokens,
    /// Of all amounts.
    pub scale: Scale,
    /// The cluster time at which all of it is available again.
    pub until: Micros,
    pub causes: Vec<WithheldBy>,
    /// False for sliding limits, and while the cause has yet to settle.
    pub can_be_given_back: bool,
    /// Giving it back deducts each bucket's reported usage.
    pub knows_usage: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WithheldBy {
    /// The region's store has lost its data.
    DataLoss(RegionName),
    /// The policy's shares, its time zone or the regions have changed.
    Change,
    Restore,
}

/// One cause's part of a [`Withholding`].
struct Part {
    cause: WithheldBy,
    tokens: Tokens,
    /// It concerns the windows that began by this cluster time. `Micros::MAX` until it has settled.
    at: Micros,
}

/// One quota, in its oldest running window.
struct Running<'a> {
    pool: &'a Pool,
    id: u32,
    policy: &'a Policy,
    division: &'a Division,
    start: Micros,
}

impl Pool {
    /// What each quota withholds at cluster time `now`, in the order of the policies.
    #[must_use]
    pub fn withheld(&self, now: Micros) -> Vec<Withholding> {
        let all = self.policies.iter().filter_map(|(id, policy, division)| {
            let span = CountKind::of(&policy.limit).filter(|(kind, _)| *kind != CountKind::Permits);
            let has_anchors = self.customers.has_anchors() && policy.plans.is_some();
            let (start, end) = match (span, policy.window_at(now)) {
                (Some((_, span)), _) => (now - span, None),
                (None, Some(window)) if has_anchors && policy.period()?.follows_anchors() => {
                    (now - window.length(), None)
                }
                (None, window) => (window?.start, Some(window?.end)),
            };
            let schedule = self.schedule(id);
            let earlier = schedule.filter(|schedule| !schedule.is_newest(start));
            let held = earlier.and_then(|schedule| schedule.holdings(&policy.limit, policy.scale, start));
            let division = held.as_ref().map(|held| &held.division).or(division)?;
            let quota = Running { pool: self, id, policy, division, start };
            let parts = match schedule {
                Some(schedule) => quota.of_schedule(schedule, now),
                None if span.is_some() => quota.of_counts(now),
                None => quota.of_windows(),
            };
            let at = parts.iter().map(|part| part.at).max()?;
            let whole = quota.division.burst + quota.division.overshoot();
            let tokens = parts.iter().map(|part| part.tokens).sum::<Tokens>().min(whole);
            Some(Withholding {
                id,
                policy: Arc::clone(&policy.name),
                tokens,
                allotted: self.lost_allotments.of(id, now).min(whole - tokens),
                whole,
                scale: policy.scale,
                until: end.unwrap_or(if at == Micros::MAX { now } else { at } + (now - start)),
                causes: parts.into_iter().map(|part| part.cause).collect(),
                can_be_given_back: span.is_none() && at + CLOCK_SLACK < now,
                knows_usage: quota.knows_usage(),
            })
        });
        all.collect()
    }
}

impl Running<'_> {
    fn knows_usage(&self) -> bool {
        self.division.pooled && self.policy.keeps_usage.is_some()
    }

    /// A change of the policy withholds nothing, but one of the regions or a missed time zone can.
    fn of_schedule(&self, schedule: &Schedule, now: Micros) -> Vec<Part> {
        let Self { pool, id, policy, division, start } = *self;
        let late = |region| pool.late_regions.until(id, region).filter(|until| start < *until);
        let missed =
            pool.holders().filter_map(|member| Some((share_of(division, member.id).cap(), late(member.id)?)));
        let is_settled = pool.is_settled() && schedule.awaited_version().is_none();
        let settled_at = if is_settled { now - CLOCK_SLACK - Micros(1) } else { Micros::MAX };
        let stranded =
            schedule.stranded(&policy.limit, policy.scale, start).map(|tokens| (tokens, settled_at));
        let moved = missed.chain(stranded).reduce(|(a, one), (b, other)| (a + b, one.max(other)));
        let moved = moved.map(|(tokens, at)| Part { cause: WithheldBy::Change, tokens, at });
        let lost = self.losses().filter_map(|(region, name, gaps, at)| {
            let share = if late(region).is_some() { Share::default() } else { share_of(division, region) };
            let tokens = self.lost_share((region, share), (gaps, at), false)?;
            Some(Part { cause: WithheldBy::DataLoss(name), tokens, at })
        });
        moved.filter(|moved| moved.tokens.is_positive()).into_iter().chain(lost).collect()
    }

    /// Of prepaid credit, and of a quota with caps.
    fn of_windows(&self) -> Vec<Part> {
        let Self { pool, id, policy, division, start } = *self;
        let layouts = pool.layouts().get(&id).filter(|_| policy.is_sized());
        let own = layouts.and_then(|layouts| layouts.holdings(&policy.limit, policy.scale, Some(start)));
        let caps = pool.windows.capped_before(id).filter(|before| start < *before && own.is_none());
        let late = |region| pool.late_regions.until(id, region).filter(|until| start < *until);
        let held = |region: RegionId| match &own {
            _ if late(region).is_some() => Share::default(),
            Some(own) => share_of(&own.division, region),
            None => pool.windows.share_in(id, start, region, share_of(division, region)),
        };
        let of_pool = match &own {
            _ if !division.pooled => Tokens::ZERO,
            Some(own) => division.pool().1 - own.pool.1,
            None => division.pool().1 - pool.windows.pool_cap(id, start).unwrap_or(Tokens::MAX),
        };
        let regions = || pool.holders().map(|member| member.id);
        let of_regions =
            regions().map(|region| (share_of(division, region).cap() - held(region).cap()).or_zero());
        let capped_before = layouts.and_then(|layouts| layouts.capped_before()).or(caps);
        let moved = Part {
            cause: if pool.retired.is_restored(id) { WithheldBy::Restore } else { WithheldBy::Change },
            tokens: of_pool.or_zero() + of_regions.sum(),
            at: regions().filter_map(late).chain(capped_before).max().unwrap_or_default(),
        };
        let has_had_pool =
            own.as_ref().map_or(caps.is_some() && !pool.was_never_pooled(id), |own| own.has_had_pool);
        let lost = self.losses().filter_map(|(region, name, gaps, at)| {
            let tokens = self.lost_share((region, held(region)), (gaps, at), has_had_pool)?;
            Some(Part { cause: WithheldBy::DataLoss(name), tokens, at })
        });
        Some(moved)
            .filter(|moved| moved.tokens.is_positive())
            .into_iter()
            .chain(lost)
            .chain(self.of_removed())
            .collect()
    }

    /// The prepaid credit that removed regions held.
    fn of_removed(&self) -> impl Iterator<Item = Part> {
        let is_given =
            |region| self.pool.given_back.of(self.id).is_some_and(|g| g.has_reserve(region, self.start));
        let gone = self.pool.gone_with_credit(self.id).filter(move |member| !is_given(member.id));
        gone.map(|member| Part {
            cause: WithheldBy::DataLoss(member.name),
            tokens: Tokens::ZERO,
            at: self.start,
        })
    }

    /// What a region lacks of its `share`, after it lost its data at cluster time `at`. `None` if nothing is
    /// left to give back.
    fn lost_share(
        &self,
        (region, share): (RegionId, Share),
        (gaps, at): (Gaps, Micros),
        has_had_pool: bool,
    ) -> Option<Tokens> {
        let gift = self.pool.given_back.of(self.id);
        let is_new = gift.is_none_or(|gift| gift.at < at);
        let tokens = match self.division.pooled {
            true if gift.is_some_and(|gift| gift.has_reserve(region, self.start)) => Tokens::ZERO,
            true => share.burst,
            false if !is_new => Tokens::ZERO,
            false if has_had_pool || self.start <= gaps.accounts => share.burst,
            false if gaps.has_advances => {
                let length = last_end(self.policy, self.start)? - self.start;
                advance(share.burst, length, self.policy.scale)
            }
            false => Tokens::ZERO,
        };
        let knows_allotments = self.knows_usage()
            || self.pool.keeps_lost_credit(self.id)
            || self.pool.lost_allotments.of(self.id, at).is_positive();
        (tokens.is_positive() || is_new && knows_allotments).then_some(tokens)
    }

    /// A sliding limit's share counts as used for one span after a loss, and one that moves waits as long.
    fn of_counts(&self, now: Micros) -> Vec<Part> {
        let Self { pool, id, division, .. } = *self;
        let lost = self.losses().map(|(region, name, _, at)| Part {
            cause: WithheldBy::DataLoss(name),
            tokens: share_of(division, region).burst,
            at,
        });
        let caps = pool.holders().filter_map(|member| {
            let cap = pool.initial_level(id, member.id)?;
            Some((share_of(division, member.id).burst - cap.level, now + (cap.at - pool.raft_time)))
        });
        let moved =
            caps.filter(|(_, at)| self.start < *at).reduce(|(a, one), (b, other)| (a + b, one.max(other)));
        let moved = moved.map(|(tokens, at)| Part { cause: WithheldBy::Change, tokens, at });
        moved.into_iter().chain(lost).filter(|part| part.tokens.is_positive()).collect()
    }

    /// The regions whose stores lack a part of the window, each with the end of its gap.
    fn losses(&self) -> impl Iterator<Item = (RegionId, RegionName, Gaps, Micros)> {
        self.pool.holders().filter_map(|member| {
            let gaps = self.pool.gaps(member.id)?;
            Some((member.id, member.name, gaps, gaps.store.filter(|until| self.start <= *until)?))
        })
    }
}

fn share_of(division: &Division, region: RegionId) -> Share {
    division.shares.get(usize::from(region.0)).copied().unwrap_or_default()
}
