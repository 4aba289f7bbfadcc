//! Links the charges of a plan and its prepaid credit, and divides one cost between them as
//! [`credit`](crate::credit) has decided. Each quota of a plan is charged the plan's whole part.
//!
//! A *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used up. An
//! *advance* is what credit has paid in a quota's place. An *order* is one request inside the limiter, with
//! one *line* for each limit that it matches. The *store* is the region's Redis, or its in-memory substitute.

use crate::charge::{ChargeRule, LineCharge, PayerState, Portion};
use crate::line::Line;
use crate::order::{Order, Payers};
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::counter::Counter;
use crate::state::plan_debts::{ChargedPlan, DebtPayer, PlanDebt};
use quorate_bugs::{Bug, planted};
use quorate_pool::KnownCapacity;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::MatchedCharge;
use quorate_quota::usage::{
    AdvanceLabel, PaidQuotaWindow, Payer, REPORT_WITHIN, UsageLabel, combined_bucket_id,
};
use quorate_quota::verdict::{LimitVerdict, Payment};
use quorate_store::{ReceiptRetention, ReceiptStep, StoreError, UsageCharge, UsageRefund};
use smallvec::SmallVec;
use std::sync::Arc;

/// The store's counters of what credit has paid are kept this much longer than they are needed.
const COUNT_MARGIN: Micros = Micros::seconds(15);

/// Places each credit's charge after those of its quotas, and links them. At first the quotas pay the whole
/// cost. A credit whose size is 0 is left out, except for a refund: the credit may have paid before it
/// expired. `retried` is the operation on the request's receipt, if its caller may send the request again.
pub fn link<'a>(
    active: &ActivePolicies,
    charges: impl Iterator<Item = LineCharge<'a>>,
    retried: Option<&ReceiptStep>,
) -> Vec<LineCharge<'a>> {
    let (mut credits, mut linked) = (SmallVec::<[_; 1]>::new(), Vec::with_capacity(charges.size_hint().0));
    for charge in charges {
        match active.is_credit(charge.policy.id) && !charge.is_override() {
            true => credits.push(charge),
            false => linked.push(charge),
        }
    }
    for mut credit in credits {
        let is_of_plan = |quota: &LineCharge<'_>| {
            let wanted = (Some(credit.policy.id), credit.matched.descriptor);
            (active.credit_of(quota.policy.id), quota.matched.descriptor) == wanted && !quota.is_override()
        };
        let Some(first) = linked.iter().position(is_of_plan) else { continue };
        if !credit.size().is_positive() && linked[first].cost() >= Tokens::ZERO {
            continue;
        }
        let mut end = first + 1;
        while let Some(further) = linked[end..].iter().position(is_of_plan) {
            linked[end..=end + further].rotate_right(1);
            end += 1;
        }
        (credit.rule, credit.matched.cost) = (linked[first].rule, Tokens::ZERO);
        join(&mut linked[first..end], &mut credit, retried);
        linked.insert(end, credit);
    }
    linked
}

/// Removes the line of each credit whose size is 0 and that gets no part of a refund. Its quotas then answer
/// alone, as they do for a charge. Call this once the costs are divided.
pub fn remove_empty_credits(order: &mut Order<'_>) {
    let is_empty = |line: &Line<'_>| line.is_credit() && line.is_idle() && !line.size().is_positive();
    if !order.lines.iter().any(is_empty) {
        return;
    }
    for payers in order.with_credit().into_iter().rev() {
        if is_empty(&order.lines[payers.credit]) {
            order.lines.remove(payers.credit);
            for quota in &mut order.lines[payers.quotas()] {
                *quota = quota.with(LineCharge { portion: None, ..LineCharge::clone(quota) });
            }
        }
    }
}

/// Links the `quotas` and their `credit` as the payers of one cost. All quotas have the same cost, and the
/// whole is that cost plus the credit's.
pub fn join(quotas: &mut [LineCharge<'_>], credit: &mut LineCharge<'_>, retried: Option<&ReceiptStep>) {
    let Some(first) = quotas.first() else { return };
    let (whole, credit_pays) = (first.cost() + credit.cost(), credit.cost() != Tokens::ZERO);
    let plan = combined_bucket_id(quotas.iter().map(|quota| quota.name));
    let left = quotas.iter().map(LineCharge::window_left).min().flatten();
    let paid_in_window = left.map(|left| {
        (count_id(plan, &combined_bucket_id(quotas.iter().map(LineCharge::bucket)).0), left + COUNT_MARGIN)
    });
    let paid_for_id = retried.map(|step| {
        let is_report = first.rule == ChargeRule::Reported;
        let repeats_within = if is_report { step.limits.lifetime } else { ReceiptStep::BRIEF_LIFETIME };
        (count_id(plan, &step.id.0), repeats_within + COUNT_MARGIN)
    });
    let payer_state = PayerState::idle_if(credit_pays && first.cost() == Tokens::ZERO);
    credit.portion = Some(Box::new(Portion {
        is_credit: true,
        whole,
        payer_state: PayerState::idle_if(!credit_pays),
        paid_in_window,
        paid_for_id,
        ..Portion::default()
    }));
    for quota in quotas {
        quota.portion = Some(Box::new(Portion { whole, payer_state, ..Portion::default() }));
    }
}

/// The id of a counter of what credit has paid for a plan. `plan` is the joint id of the plan's quotas. In a
/// Redis Cluster the counter is on the customer's shard.
fn count_id(plan: BucketId, purpose: &[u8]) -> BucketId {
    let mut id = BucketId::default();
    blake3::Hasher::new().update(b"credit").update(&plan.0).update(purpose).finalize_xof().fill(&mut id.0);
    CustomerId::in_bucket(plan).mark(id)
}

fn payer(charge: &LineCharge<'_>, bucket: BucketId) -> Payer {
    Payer { policy: Arc::clone(&charge.policy.policy.name), bucket }
}

/// The bucket, window and size of a quota, as the request finds it. `None` once its policy has no windows.
pub fn paid_for(quota: &LineCharge<'_>) -> Option<PaidQuotaWindow> {
    if let Some(ended) = quota.portion.as_ref().and_then(|portion| portion.ended.as_deref()) {
        return Some(ended.clone());
    }
    let size = quota.scale().count(quota.size());
    Some(PaidQuotaWindow { payer: payer(quota, quota.bucket()), window: quota.window()?, size })
}

/// The counter of the advance: the whole tokens that `credit` pays in place of these `quotas`. The pool
/// repays them to the credit if the quotas prove to have had room. `settled_within` is how long the request
/// may still be settled.
///
/// `None` if a quota's size is 0, since such a quota never repays.
pub fn advance<'c, 'p: 'c>(
    quotas: impl Iterator<Item = (&'c LineCharge<'p>, Option<PaidQuotaWindow>)>,
    credit: &'c LineCharge<'p>,
    settled_within: Micros,
) -> Option<Box<Counter>> {
    let with_size = quotas.map(|(charge, quota)| Some((charge, quota.filter(|quota| quota.size > 0)?)));
    let (charges, mut quotas): (SmallVec<[_; 4]>, Vec<_>) = with_size.collect::<Option<_>>()?;
    quotas.sort_unstable_by_key(|quota: &PaidQuotaWindow| quota.payer.bucket);
    let mut labels =
        charges.iter().chain([&credit]).filter_map(|of| UsageLabel::decode(&of.counter.as_ref()?.label));
    let values = labels.next().map(|label| label.values).unwrap_or_default();
    let label = AdvanceLabel { quotas, credit: payer(credit, credit.bucket()), values };
    let sizes = label.quotas.iter().flat_map(|quota| quota.size.to_le_bytes());
    let purpose = Vec::from_iter(label.id().0.into_iter().chain(sizes));
    let is_long = label.quotas.iter().all(|quota| quota.window.is_budget());
    let kept = if is_long { REPORT_WITHIN } else { settled_within + COUNT_MARGIN };
    Some(Box::new(Counter {
        bucket: count_id(combined_bucket_id(charges.iter().map(|quota| quota.name)), &purpose),
        window: label.window(),
        ttl: charges.iter().map(|quota| quota.window_left().unwrap_or_default()).min()? + kept,
        label: label.encode().into(),
    }))
}

/// Lets the plan pay the whole cost, and its credit nothing.
pub fn plan_alone(order: &mut Order<'_>, payers: Payers) {
    let whole = order.lines[payers.credit].whole_cost();
    order.lines[payers.quotas()].iter_mut().for_each(|quota| assign(quota, whole, PayerState::Pays));
    assign(&mut order.lines[payers.credit], Tokens::ZERO, PayerState::Idle);
}

/// Lets the plan pay these `tokens`, and its credit the rest.
pub fn divide(order: &mut Order<'_>, payers: Payers, tokens: Tokens) {
    let rest = order.lines[payers.credit].whole_cost() - tokens;
    if rest == Tokens::ZERO && tokens != Tokens::ZERO {
        return plan_alone(order, payers);
    }
    for (ordinal, quota) in order.lines[payers.quotas()].iter_mut().enumerate() {
        let tokens =
            if ordinal > 0 && planted(Bug::CreditCountsAgainstPlan) { tokens + rest } else { tokens };
        assign(quota, tokens, PayerState::idle_if(tokens == Tokens::ZERO));
    }
    assign(&mut order.lines[payers.credit], rest, PayerState::Pays);
    let (quotas, credit) = (&order.lines[payers.quotas()], &order.lines[payers.credit]);
    let settled_within = order.step.as_ref().map_or(Micros::ZERO, |step| step.limits.lifetime);
    let advance = advance(quotas.iter().map(|quota| (&**quota, paid_for(quota))), credit, settled_within);
    order.lines[payers.credit] = credit.with(LineCharge { advance, ..LineCharge::clone(credit) });
}

/// Whether one of the plan's current quotas has a size of 0, so that credit pays for everything.
pub fn is_plan_empty(order: &Order<'_>, payers: Payers) -> bool {
    order.lines[payers.quotas()].iter().any(|quota| quota.is_limited() && quota.size() == Tokens::ZERO)
}

pub fn assign(line: &mut Line<'_>, cost: Tokens, payer_state: PayerState) {
    let mut charge = LineCharge::clone(line);
    charge.matched.cost = cost;
    charge.portion.iter_mut().for_each(|portion| portion.payer_state = payer_state);
    *line = line.with(charge);
}

pub fn change_portion(line: &mut Line<'_>, change: impl FnOnce(&mut Portion)) {
    let mut charge = LineCharge::clone(line);
    charge.portion.as_deref_mut().map(change);
    *line = line.with(charge);
}

/// Divides the costs of an order between plan and credit after the store has failed with this `error`.
///
/// Without the store nobody knows that a quota is used up, unless its size is 0. So the quotas pay
/// everything, and each decides by its own `on_store_failure`. There are two exceptions. A cost that the
/// store may have taken stays divided as it was. A refund fails, since only the store knows what credit has
/// paid.
pub fn fall_back(order: &mut Order<'_>, error: StoreError) {
    for payers in order.with_credit() {
        let credit = &order.lines[payers.credit];
        if credit.whole_cost() < Tokens::ZERO && !order.is_settlement() {
            let lines = order.lines[payers.all()].iter_mut();
            lines.for_each(|line| change_portion(line, |portion| portion.is_undivided_refund = true));
        } else if error != StoreError::Unknown
            && credit.rule == ChargeRule::Fitting
            && !is_plan_empty(order, payers)
        {
            plan_alone(order, payers);
        }
    }
}

/// Records the debts that the store's answer shows on the order's plans, so that their credit can [pay them
/// later](Portion::covers_quota_debt).
///
/// Call this only once the request itself will move no more tokens to credit. Otherwise the same tokens would
/// be moved twice: credit would pay again, and the quota would have no room for the refund.
pub fn note_debts(core: &Core, order: &Order<'_>) {
    for payers in order.plans_covered_by_credit() {
        let peak = order.lines[payers.quotas()].iter().map(debt_of).fold(Tokens::ZERO, Tokens::max);
        if peak.is_positive() && order.is_answered() && !order.is_skipped() {
            let Some(plan) = charged_plan(core, order, payers) else { continue };
            core.plan_debts().add(PlanDebt::seen(plan, order.lines[payers.first].cost(), peak));
        }
    }
}

/// A snapshot of the quotas and credit of `payers` as the `order` has found them. It is kept so that the
/// quotas' debt can be moved to the credit later.
pub fn charged_plan(core: &Core, order: &Order<'_>, payers: Payers) -> Option<ChargedPlan> {
    let found = |line: &Line<'_>| {
        let reading =
            || core.pool().reach_reading(line.policy.id, line.bucket(), KnownCapacity::only(line.window()));
        let reading = (line.is_limited() && !line.is_credit()).then(reading).flatten();
        Some(DebtPayer {
            matched: MatchedCharge { bucket: line.name, cost: Tokens::ZERO, ..line.matched },
            found: paid_for(line)?,
            corrected: reading.map_or(Tokens::ZERO, |reading| reading.reach.details().corrected),
            scale: line.scale(),
            label: line.counter.as_ref().map(|counter| counter.label.to_vec()).unwrap_or_default(),
        })
    };
    let step =
        order.step.as_ref().filter(|step| step.kept == ReceiptRetention::AsUsual && !order.is_report());
    let receipt = step.filter(|step| step.estimate.is_none()).zip(core.time().now());
    Some(ChargedPlan {
        payers: order.lines[payers.all()].iter().map(found).collect::<Option<_>>()?,
        refundable_until: receipt.map_or(Micros::ZERO, |(step, now)| now + step.limits.lifetime),
    })
}

/// What the region has spent of a `quota` beyond its own tokens, by the store's last answer.
pub fn debt_of(quota: &Line<'_>) -> Tokens {
    quota.stored().map_or(Tokens::ZERO, |stored| (quota.overdraft() - stored.level).or_zero())
}

/// The usage charges that add this line's cost to the store's counts of what its credit has paid.
pub fn local_counts(line: &Line<'_>) -> impl Iterator<Item = UsageCharge> + use<> {
    let cost = if line.cost_to_take() == Tokens::ZERO { 0 } else { line.scale().count(line.cost()) };
    let is_unconditional = line.charges_always();
    let charge = |count: Option<(BucketId, Micros)>, refund| {
        count.map(|(id, ttl)| UsageCharge { is_unconditional, refund, ..UsageCharge::local(id, cost, ttl) })
    };
    let counts = line.portion.as_ref().map(|portion| {
        [
            charge(portion.paid_in_window, UsageRefund::DownTo(0)),
            charge(portion.paid_for_id, UsageRefund::Whole),
        ]
    });
    counts.into_iter().flatten().flatten()
}

/// Two amounts that the credit in line `credit` has paid, by the store's answer: the total in its quotas'
/// current windows, and the total for this request id.
pub fn paid_by_credit(order: &Order<'_>, credit: usize) -> (Tokens, Tokens) {
    let usage = order.lines.iter().filter(|line| line.counter.is_some()).count();
    let earlier = order.lines[..credit].iter().flat_map(local_counts).count();
    let mut totals =
        order.used.iter().skip(usage + earlier).map(|total| order.lines[credit].scale().tokens(*total));
    let mut next = |count: Option<_>| count.and_then(|_| totals.next()).unwrap_or_default();
    let Some(portion) = &order.lines[credit].portion else { return Default::default() };
    (next(portion.paid_in_window), next(portion.paid_for_id))
}

/// Records in the verdicts (`limits`) what each quota and credit pays. Also marks whether the quotas or the
/// credit are in use, since responses report those.
pub fn describe(order: &Order<'_>, limits: &mut [LimitVerdict]) {
    for payers in order.with_credit() {
        let (quotas, credit) = (&limits[payers.quotas()], &order.lines[payers.credit]);
        let is_used_up =
            |quota: &LimitVerdict| quota.remaining == 0 && !quota.is_count_unknown && !quota.unlimited;
        let would_pay = credit.whole_cost() == Tokens::ZERO
            && quotas.iter().any(is_used_up)
            && limits[payers.credit].remaining > 0;
        let uses_credit = quotas.iter().all(|quota| quota.allowed) && (!credit.is_idle() || would_pay);
        for at in payers.all() {
            let (line, limit, is_credit) = (&order.lines[at], &mut limits[at], at == payers.credit);
            let paid = line.scale().count(line.cost()).saturating_add_unsigned(limit.not_refunded);
            limit.payment = Some(Payment { paid, is_credit, is_in_use: is_credit == uses_credit });
        }
    }
}
