//! Finds the tokens that token buckets lack after a policy change has *moved* their shares: shifted burst
//! between the regions and the pool.
//!
//! A region or pool that gains burst gets it without tokens, since the one that gave it up may just have
//! spent them. Nobody knows which buckets were unused, so all of them wait for the refill. Until then the
//! missing tokens are *withheld*.

use super::withheld::{WithheldBy, Withholding};
use crate::Pool;
use crate::entry::{LEVEL_REFILLS_MOVED_SHARES, RegionId};
use crate::policies::PolicyView;
use crate::policies::slot::PolicySlot;
use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::{Division, Mode, Policy};
use std::collections::BTreeMap;

/// How long a policy change usually takes from its proposal until it has settled in all regions.
const SETTLED_WITHIN: Micros = Micros::seconds(20);

/// The pool's or one region's part of an unused bucket, once the change has settled.
struct UnusedBucketPart {
    rate: Rate,
    cap: Tokens,
    level: Tokens,
    /// The time until its refill begins.
    delay: Micros,
}

impl Pool {
    /// The ids of the token bucket policies with customers whose burst is being shifted between regions and
    /// pool right now.
    pub fn customer_policies_with_moving_shares(&self) -> impl Iterator<Item = u32> {
        let is_capped = |id: &u32| self.limits.layouts().get(id).is_some_and(|of| of.is_capped(None));
        self.buckets_of_customers().map(|view| view.id).filter(is_capped)
    }

    fn buckets_of_customers(&self) -> impl Iterator<Item = PolicyView<'_>> {
        let sized = self.policies().filter(|view| view.policy.is_token_bucket() && view.policy.is_sized());
        sized.filter(|view| self.limits.layouts().get(&view.id).is_some())
    }

    /// The tokens that recent moves of shares have cost each token bucket policy with customers, at cluster
    /// time `now`. Returns the policy's id, the missing tokens, and its burst. Only buckets that were in use
    /// during the change lack those tokens, so nothing is given back. `moving_at` has, by policy id, the last
    /// cluster time at which the shares were moving.
    #[must_use]
    pub fn customer_tokens_lost_to_moves(
        &self,
        now: Micros,
        moving_at: &BTreeMap<u32, Micros>,
    ) -> Vec<(u32, Tokens, Tokens)> {
        let lack = |(view, before, at): (PolicyView<'_>, &Policy, Micros)| {
            let (new, old) = (view.division?, self.cluster.divide(before)?);
            let seen = moving_at.get(&view.id).copied().filter(|seen| *seen >= at);
            let refilled_for = (now - seen.unwrap_or(at + LEASE_MAX)).or_zero();
            let parts = |of: &Division| -> Vec<_> {
                of.shares.iter().map(|share| (share.rate, share.burst)).chain([of.pool()]).collect()
            };
            let lacks = |((rate, burst), (_, before)): ((Rate, Tokens), (Rate, Tokens))| {
                (burst - before.mul_div(new.burst.0, old.burst.0) - rate.during(refilled_for)).or_zero()
            };
            let tokens: Tokens = parts(new).into_iter().zip(parts(&old)).map(lacks).sum();
            tokens.is_positive().then_some((view.id, tokens, new.burst))
        };
        self.last_moves(self.buckets_of_customers()).into_iter().filter_map(lack).collect()
    }

    /// The tokens that each token bucket policy lacks at cluster time `now` because its shares have moved.
    /// Moves are found in the audit trail. That leaves out a burst that was merely raised: it is not full
    /// either, but no tenant has lost those tokens.
    pub(super) fn withheld_by_moves(&self, now: Micros) -> Vec<Withholding> {
        let is_plain = |policy: &Policy| policy.is_token_bucket() && !policy.is_sized();
        let lacks_tokens = |view: &PolicyView<'_>| self.parts(view.id).any(|part| part.level < part.cap);
        let short = self.policies().filter(|view| is_plain(view.policy) && lacks_tokens(view));
        self.last_moves(short)
            .into_iter()
            .filter_map(|(view, _, at)| self.withheld_since(view, at, now))
            .collect()
    }

    /// Those of the `policies` whose shares have moved, by the audit trail. Each comes with its definition
    /// before the last move, and the cluster time of that move.
    fn last_moves<'a>(
        &'a self,
        policies: impl Iterator<Item = PolicyView<'a>>,
    ) -> Vec<(PolicyView<'a>, &'a Policy, Micros)> {
        let mut left: BTreeMap<&str, _> = policies.map(|view| (&*view.policy.name, view)).collect();
        let mut all = Vec::new();
        for change in self.trail.changes() {
            if left.is_empty() {
                break;
            }
            for before in change.replaced() {
                if left.get(&*before.name).is_some_and(|view| !has_same_shares(before, view.policy))
                    && let Some(view) = left.remove(&*before.name)
                {
                    all.push((view, before, change.note.at));
                }
            }
        }
        all
    }

    /// What a token bucket withholds since its shares moved at cluster time `moved_at`. `None` once the
    /// refill has made up for that.
    fn withheld_since(&self, view: PolicyView<'_>, moved_at: Micros, now: Micros) -> Option<Withholding> {
        let is_settled = self.limits.policies.slot(view.id)?.is_settled();
        let refills_from = if is_settled { moved_at + SETTLED_WITHIN } else { now };
        let lack = |UnusedBucketPart { rate, cap, level, delay }| {
            // The pool presumes the worst of a reserve, but no refill takes longer than from empty.
            let until = (now + delay + rate.time_for(cap - level)?).min(refills_from + rate.time_for(cap)?);
            (level < cap && now < until).then(|| ((cap - level).min(rate.during(until - now)), until))
        };
        let (tokens, until) = self
            .parts(view.id)
            .filter_map(lack)
            .reduce(|(all, last), (tokens, until)| (all + tokens, last.max(until)))?;
        Some(Withholding {
            id: view.id,
            policy: view.policy.name.clone(),
            tokens,
            allotted: Tokens::ZERO,
            whole: view.division?.burst + view.division?.overshoot(),
            scale: view.policy.scale,
            until,
            calendar_until: None,
            causes: vec![WithheldBy::Change],
            can_be_given_back: is_settled && self.cluster.feature_level() >= LEVEL_REFILLS_MOVED_SHARES,
            can_ever_be_given_back: true,
            knows_usage: false,
            is_counted: false,
            in_doubt: None,
        })
    }

    /// The level and refill of each region's reserve, and then of the pool, in an unused bucket of the
    /// policy.
    fn parts(&self, policy: u32) -> impl Iterator<Item = UnusedBucketPart> {
        self.limits.policies.slot(policy).into_iter().flat_map(move |slot| {
            let regions = (0..=u16::MAX).map_while(move |region| self.reserve_part(slot, RegionId(region)));
            regions.chain(self.pool_part(slot))
        })
    }

    fn pool_part(&self, slot: &PolicySlot) -> Option<UnusedBucketPart> {
        let (rate, cap) = slot.division().filter(|division| division.pooled)?.pool();
        Some(UnusedBucketPart {
            rate,
            cap,
            level: slot.unspent(self.cluster.raft_time).tokens,
            delay: Micros::ZERO,
        })
    }

    fn reserve_part(&self, slot: &PolicySlot, region: RegionId) -> Option<UnusedBucketPart> {
        let (now, usable) = (self.cluster.raft_time, slot.usable(region)?);
        let (settled, initial) = (slot.division()?.share(region.0.into()), slot.initial_level(region, now));
        let since = initial.map_or(Micros::ZERO, |initial| now - initial.at);
        let mut level = Level::new(initial.map_or(usable.cap(), |initial| initial.level));
        level.accrue(usable.rate, since.or_zero(), usable.cap());
        Some(UnusedBucketPart {
            rate: settled.rate,
            cap: settled.cap(),
            level: level.tokens,
            delay: (-since).or_zero(),
        })
    }
}

/// Whether a change between these two versions of a policy leaves every region and the pool their tokens.
fn has_same_shares(one: &Policy, other: &Policy) -> bool {
    let reserve = |policy: &Policy| (policy.mode != Mode::Split).then_some(policy.reserve);
    // If only one region serves, burst moves together with its tokens, so nothing is lost.
    reserve(one) == reserve(other) && one.weights == other.weights || one.moves != other.moves
}
