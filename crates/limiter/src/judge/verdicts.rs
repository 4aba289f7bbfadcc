//! Computes the verdict on each limit that a request matches.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a bucket beyond
//! the store's answer, such as the pool's level. A bucket's *funds* are its tokens, grouped by how surely a
//! request can get them.

use super::funds::{Funds, UnmetCharge, retry_in_fault};
use super::view::View;
use super::{bucket, permits, quota, sharing, slots, unpooled};
use crate::charge::{ChargeKind, ChargeRule, PayerState};
use crate::line::{Fallback, Line, StoreAnswer, Waited};
use crate::order::{Order, OrderOutcome};
use quorate_quota::amount::Tokens;
use quorate_quota::policy::OnStoreFailure;
use quorate_quota::verdict::{LimitVerdict, Reason};

/// The funds of a line's bucket. They are empty if the store has not answered for the line.
pub fn funds_of(line: &Line<'_>, view: &View) -> Funds {
    line.stored().map_or_else(Funds::default, |stored| funds(line, stored, view, None))
}

/// An upper bound on the tokens that the tenant has left of a quota in all regions. It includes tokens that
/// only count as spent after a data loss. `used_here` is the usage count in this region's store.
pub fn quota_tokens_left(line: &Line<'_>, view: &View, used_here: Option<i64>) -> Tokens {
    let Some(stored) = line.stored() else { return Tokens::ZERO };
    let used = view.used_everywhere(used_here);
    let funds = funds(line, stored, view, used);
    funds.unspent() + quota::withheld_beyond_funds(&funds, line, stored, view, used)
}

/// Three estimates of what a quota can pay, the largest first: with the tokens that other regions could
/// return, with only those that are free in the pool, and from the region's store alone.
pub fn payable_token_estimates(line: &Line<'_>, view: &View) -> [Tokens; 3] {
    let funds = funds_of(line, view);
    let at_hand = funds.in_reach() - funds.lease.map_or(Tokens::ZERO, |lease| lease.from_others);
    [funds.in_reach(), at_hand, funds.here.min(at_hand)]
}

fn funds(line: &Line<'_>, stored: &StoreAnswer, view: &View, used: Option<i64>) -> Funds {
    let funds = whole_funds(line, stored, view, used);
    match line.kept_back() {
        Some(kept) => sharing::above_floor(funds, kept, stored, view),
        None => funds,
    }
}

/// The funds of a line, including the tokens that it must leave to other classes and tenants.
fn whole_funds(line: &Line<'_>, stored: &StoreAnswer, view: &View, used: Option<i64>) -> Funds {
    if let Some(lasted) = view.store_down_for {
        return unpooled::of_local_buckets(line, stored, lasted);
    }
    let funds = match (&line.kind, line.is_pooled()) {
        (ChargeKind::TokenBucket, true) => bucket::funds(line, stored, view),
        (ChargeKind::TokenBucket, false) => unpooled::of_bucket(line, stored, view),
        (ChargeKind::Quota(current), _) => quota::funds(line, stored, view, current, used),
        (ChargeKind::Slots, _) => slots::funds(line, stored, view),
        (ChargeKind::Count(_, span), true) => permits::funds(line, stored, view, *span),
        (ChargeKind::Count(_, span), false) if line.terms.is_alone() => {
            permits::alone(line, stored, view, *span)
        }
        (ChargeKind::Count(_, span), false) => unpooled::of_count(line, stored, view, *span),
        (ChargeKind::Unlimited | ChargeKind::Refused(_), _) => Funds::default(),
    };
    // The overshoot may admit a cost above the limit, but a retry cannot rely on that, so cap the largest
    // cost at the limit.
    Funds { largest_cost: funds.largest_cost.min(line.ceiling()), ..funds }
}

/// For each line, whether to report it as fitting although it did not fit.
///
/// If one limit denies a request for certain, the other limits do not wait for their leases. Those that a
/// lease would have served are reported as fitting, so that the answer names the right limit.
pub fn excused_lines(order: &Order<'_>, views: &[View]) -> Vec<bool> {
    let is_leasable = |(line, view): (&Line<'_>, &View)| {
        // Where only one region serves, the pool grants all that it has. So unless other requests took the
        // tokens, this line's wait failed only because of another line.
        let was_refused = line.was_refused() && (line.waited == Waited::Outbid || !line.policy.is_sole);
        let may_wait = line.denies() && line.may_wait() && !was_refused;
        may_wait && funds_of(line, view).lease_covers(line.cost_to_take())
    };
    if order.denying().count() < 2 {
        return Vec::new();
    }
    let leasable: Vec<bool> = order.lines.iter().zip(views).map(is_leasable).collect();
    let is_certain = order.lines.iter().zip(&leasable).any(|(line, leasable)| line.denies() && !leasable);
    if is_certain { leasable } else { Vec::new() }
}

/// The verdict on the line at `index`. `used_here` is the store's count of its usage.
pub fn verdict_of(
    (order, index): (&Order<'_>, usize),
    view: &View,
    used_here: Option<i64>,
    is_excused: bool,
) -> LimitVerdict {
    let line = &order.lines[index];
    let (reported, descriptor) = (line.reported_limit(), line.matched.descriptor);
    let used = view.used_everywhere(used_here);
    let on_failure = line.policy.policy.on_store_failure;
    let mut verdict = match (&line.kind, line.stored()) {
        (ChargeKind::Unlimited, _) => LimitVerdict::unlimited(reported, descriptor),
        (ChargeKind::Refused(wait), _) => {
            LimitVerdict::too_many_buckets(reported, descriptor, line.cost(), *wait)
        }
        (_, Some(stored)) => {
            let funds = funds(line, stored, view, used);
            let fits =
                is_excused || line.is_idle() || is_solvent(order, line, &funds).unwrap_or(line.passes());
            let mut verdict =
                funds.verdict_on(reported, descriptor, (!fits).then(|| unmet_charge(order, index)));
            (verdict.not_refunded, verdict.by_fallback) =
                (not_refunded(order, line, stored, view), order.is_store_down());
            verdict
        }
        (_, None) if line.is_undivided_refund() => {
            LimitVerdict::unavailable(reported, descriptor, Tokens::ZERO, false)
        }
        (_, None) if line.is_idle() => LimitVerdict::unavailable(reported, descriptor, Tokens::ZERO, true),
        // A limit of 0 needs no store.
        (_, None) if on_failure != OnStoreFailure::Deny && line.meets_zero_limit() => {
            Funds::default().verdict(reported, descriptor, line.cost_to_judge(), false)
        }
        (_, None) => {
            LimitVerdict::unavailable(reported, descriptor, line.cost_to_judge(), on_failure.allows())
        }
    };
    if !verdict.allowed && view.may_lack_customer {
        verdict = LimitVerdict::unavailable(reported, descriptor, Tokens::ZERO, false);
    }
    if line.payer_state() == PayerState::TooLittle {
        (verdict.allowed, verdict.reason, verdict.retry_after) = (false, Reason::OverLimit, None);
    }
    // Out of touch with the pool, retry soon: the customer may have bought more, or have got a refund in
    // another region.
    if verdict.reason == Reason::OverLimit && view.is_out_of_touch && line.policy.policy.plans.is_some() {
        verdict.retry_after = Some(retry_in_fault(verdict.retry_after));
    }
    // The sum may be negative: the store may count a refund of lost usage before the log has that usage.
    verdict.used = used.filter(|_| !line.is_meter()).map(|used| used.max(0));
    verdict.is_override = line.is_override();
    // After a data loss the store presumes tokens spent. If the request passed despite that, the true count
    // is unknown.
    verdict.is_count_unknown |= line.terms.waiver == Some(Fallback::Recovery) && !line.fits();
    verdict.window = line.window().filter(|_| line.stored().is_some()).map(|window| window.length());
    if let Some(pause) = line.paused() {
        let funds = line.stored().map(|stored| funds(line, stored, view, used));
        verdict = verdict.paused(sharing::retry_time_when_paused(line, pause, funds));
    }
    if line.is_suspended { verdict.suspended() } else { verdict }
}

/// For a line that only asks whether the tenant is in debt: returns whether the tenant is free of debt, or
/// `None` to keep the store's answer. The store's answer rests on an earlier level of the pool, and tokens
/// may have moved since. This never changes whether a check is admitted.
fn is_solvent(order: &Order<'_>, line: &Line<'_>, funds: &Funds) -> Option<bool> {
    (line.terms.has(Fallback::Pool) && funds.lease.is_some()).then_some(())?;
    let is_report = line.rule == ChargeRule::Reported;
    match funds.here + funds.leasable >= line.zero_cost_tokens_needed() {
        true => is_report.then_some(true),
        false => {
            (line.policy.is_sole && (is_report || order.outcome != OrderOutcome::Admitted)).then_some(false)
        }
    }
}

/// What the line at `index` needs in order to fit. Two descriptors may share a bucket, so a cost must fit on
/// top of the earlier ones.
fn unmet_charge(order: &Order<'_>, index: usize) -> UnmetCharge {
    let line = &order.lines[index];
    let same =
        || order.lines[..=index].iter().filter(|other| other.is_limited() && other.bucket() == line.bucket());
    UnmetCharge {
        needed_now: same()
            .map(|other| other.cost_to_take().or_zero())
            .sum::<Tokens>()
            .max(line.zero_cost_tokens_needed()),
        retry_cost: same().map(|other| other.cost_to_judge().or_zero()).sum(),
    }
}

/// The whole tokens of a refund that are dropped, because neither the store nor the pool has room for them.
fn not_refunded(order: &Order<'_>, line: &Line<'_>, stored: &StoreAnswer, view: &View) -> u64 {
    if line.cost() >= Tokens::ZERO {
        return 0;
    }
    let is_taken =
        order.outcome == OrderOutcome::Admitted || order.is_answered() && line.rule != ChargeRule::Fitting;
    let excess = if is_taken && !order.is_skipped() { line.excess_refund } else { Tokens::ZERO };
    let overflow = (stored.overflow + excess).min(-line.cost());
    if !overflow.is_positive() {
        return 0;
    }
    // A quota's bucket has room for all that the region has charged.
    let has_pool = line.kind == ChargeKind::TokenBucket && line.is_pooled();
    let room = if has_pool { bucket::room_elsewhere(line, stored, view) } else { Tokens::ZERO };
    u64::try_from(line.scale().count(overflow - room)).unwrap_or(0)
}
