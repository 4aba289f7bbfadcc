//! Divides a request's cost between a customer's quotas and its prepaid credit. A *plan* is the quotas whose
//! `then` names one credit. The plan pays what each of its quotas can cover, and the credit pays the rest. A
//! *reading* is a store call that only reads the balances.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A *view* is
//! what the region knows of a bucket beyond the store's answer, such as the pool's level.
//!
//! Credit pays whenever the plan cannot pay now. So a check asks the plan for all of its cost first, and
//! waits for leases like any other. If it is denied, it starts again and asks the plan for less. What credit
//! pays is counted as an *advance*, which the pool repays if the plan proves to have had room.
//!
//! | cost | how it is divided |
//! | --- | --- |
//! | a check | as above. If a quota was used up last time, credit pays at once, and the store makes sure. |
//! | a check without a cost | It passes unless both are used up and one is in debt, which a reading tells. |
//! | a report, or what a settlement adds | by a reading of both. Without a balance, the plan is owed. |
//! | a refund | credit gets back what it has paid in the quotas' windows, and the plan the rest |
//! | a retry | as the first time, which a local count or the backlog remembers |
//!
//! A reading may be outdated by the time of its charge, which `redivide` makes up for.

use super::charge::{ChargeRule, LineCharge, PayerState};
use super::fallback::alone;
use super::judge::{self, View};
use super::line::{Line, StoreAnswer, Waited};
use super::order::{Order, OrderOutcome, Payers};
use super::state::Core;
use super::state::resolved::UsedUp;
use super::steps::{restart, sources};
use super::{attempt, look};
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::verdict::Reason;
use quorate_store::{Store, StoreError};
use smallvec::SmallVec;
use std::time::Duration;
use tokio::time::Instant;

/// After this many attempts, a check stops asking the plan for its last tokens, and leaves them to concurrent
/// requests.
const ATTEMPTS_MAX: u32 = 6;
/// The pause before another attempt, in which concurrent requests take the tokens that they have won.
const CONTENTION_PAUSE: Duration = Duration::from_millis(10);

/// After a request has waited in vain for other regions' tokens, later requests skip that wait for this long.
const UNREACHABLE_FOR: Micros = Micros::seconds(30);

/// What a denied attempt has shown about how much a plan, or one of its quotas, can pay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlanFinding {
    /// A quota that seemed used up has tokens again.
    Refilled,
    /// The plan can pay only this many tokens.
    Left(Tokens),
    /// The credit cannot pay the rest of the cost.
    NoCredit,
    /// Under `charge: always`: the plan has paid these tokens, and credit the rest.
    Paid(Tokens),
}

/// Identifies a plan by the line indices, buckets and sizes of its quotas. A `PlanFinding` is filed under
/// this key, so it does not carry over to the next window, or past a change of the customer's plan.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PlanFindingKey {
    payers: Payers,
    quotas: SmallVec<[(BucketId, Tokens); 3]>,
}

impl PlanFindingKey {
    fn of(order: &Order<'_>, payers: Payers) -> Self {
        Self {
            payers,
            quotas: order.lines[payers.quotas()].iter().map(|of| (of.bucket(), of.size())).collect(),
        }
    }
}

/// What a request's earlier attempts have shown about how much its quotas and credit can pay.
#[derive(Debug, Default)]
pub struct Findings {
    of_plans: Vec<(PlanFindingKey, PlanFinding)>,
    attempts: u32,
    /// The deadline for the waits of all further attempts together.
    until: Option<Instant>,
    /// Set while the request may still wait a second time, for a lease of credit. The value is the caller's
    /// own deadline.
    second_wait: Option<Option<Instant>>,
}

impl Findings {
    fn of(&self, order: &Order<'_>, payers: Payers) -> Option<PlanFinding> {
        let mut latest_first = self.of_plans.iter().rev();
        latest_first.find(|(of, _)| *of == PlanFindingKey::of(order, payers)).map(|(_, finding)| *finding)
    }

    /// Records that credit has paid the [excesses](super::redivide::excesses) of an `order`: the tokens that
    /// its quotas lacked. The order's next attempt then charges only the other limits, and stores the
    /// request's receipt.
    pub fn note_excess_paid_by_credit(&mut self, order: &Order<'_>, excesses: &[(Payers, Tokens)]) {
        for payers in
            order.with_credit().into_iter().filter(|payers| !is_conditional(&order.lines[payers.first]))
        {
            let moved =
                excesses.iter().find(|(of, _)| *of == payers).map_or(Tokens::ZERO, |(_, tokens)| *tokens);
            let paid = PlanFinding::Paid(order.lines[payers.first].cost() - moved);
            self.of_plans.push((PlanFindingKey::of(order, payers), paid));
        }
    }

    /// The deadline for the lease waits of all further attempts at an `order`. The first call fixes it,
    /// within the caller's `deadline`.
    pub fn end_of_waits(&mut self, order: &Order<'_>, deadline: Option<Instant>) -> Instant {
        *self.until.get_or_insert_with(|| lease_wait_deadline(order, deadline))
    }
}

/// The time at which an `order` stops waiting for leases if it begins now, within the caller's `deadline`.
fn lease_wait_deadline(order: &Order<'_>, deadline: Option<Instant>) -> Instant {
    restart::from_now(order.lines.iter().map(|line| line.policy.wait()).max(), deadline)
}

/// Divides each cost between its quotas and their credit, before the store is asked.
///
/// # Errors
/// The store has failed. Nothing has been charged.
pub async fn prepare(
    core: &Core,
    store: &impl Store,
    order: &mut Order<'_>,
    findings: &Findings,
) -> Result<(), StoreError> {
    if findings.until.is_some() {
        // This is a further attempt. The first has taken the unconditional costs already.
        order.lines.iter_mut().for_each(Line::note_paid);
    }
    for payers in order.with_credit() {
        let quota = &order.lines[payers.first];
        let is_paid_check = quota.cost().is_positive();
        match findings.of(order, payers) {
            Some(PlanFinding::Paid(tokens)) => {
                sources::divide(order, payers, tokens);
                order.lines[payers.quotas()]
                    .iter_mut()
                    .for_each(|quota| set_payer_state(quota, PayerState::Idle));
            }
            _ if !is_conditional(quota) => divide_by_reading(core, store, order, payers).await?,
            Some(PlanFinding::Left(tokens)) => sources::divide(order, payers, tokens),
            None if is_paid_check
                && (sources::is_plan_empty(order, payers) || planted(Bug::CreditPaysFirst)) =>
            {
                sources::divide(order, payers, Tokens::ZERO);
            }
            None if is_paid_check => skip_used_up_plan(core, order, payers).await,
            None if quota.rule != ChargeRule::Reported => {
                let_credit_debt_deny(core, store, order, payers).await?
            }
            None | Some(PlanFinding::Refilled | PlanFinding::NoCredit) => {}
        }
    }
    Ok(())
}

/// Lets credit pay the whole cost if one of the quotas was used up at the last request. The store verifies
/// that this quota is still used up.
async fn skip_used_up_plan(core: &Core, order: &mut Order<'_>, payers: Payers) {
    for at in payers.quotas().filter(|_| !planted(Bug::CreditNotAsked)) {
        if let Some(spent) = spent_if_used_up(core, &order.lines[at]).await {
            sources::divide(order, payers, Tokens::ZERO);
            return set_payer_state(&mut order.lines[at], PayerState::IdleIfSpent(spent));
        }
    }
}

fn set_payer_state(line: &mut Line<'_>, payer_state: PayerState) {
    sources::change_portion(line, |portion| portion.payer_state = payer_state);
}

/// Whether a denial leaves the quota uncharged, so that the request can be tried again with another division.
fn is_conditional(quota: &Line<'_>) -> bool {
    match quota.rule {
        ChargeRule::Fitting => quota.whole_cost() >= Tokens::ZERO,
        ChargeRule::Always | ChargeRule::Reported => quota.whole_cost() == Tokens::ZERO,
    }
}

/// If the quota is still used up according to its cached last answer from the store, returns how many of its
/// tokens the region had spent.
async fn spent_if_used_up(core: &Core, quota: &Line<'_>) -> Option<Tokens> {
    let UsedUp { level, cap, at, unreachable_until } = quota.resolved.as_ref()?.used_up()?;
    // The store does not see refunds in other regions, so a replica first asks its member for the pool's
    // level.
    core.pool().refresh(quota.policy.id, quota.bucket(), look::LONG_QUOTA_LEVEL_AGE_MAX).await;
    let presumed = quota.with_answer(StoreAnswer { fits: true, level, cap, ..StoreAnswer::default() });
    (!can_pay(&presumed, &look::view_of(core, &presumed, at), unreachable_until)).then_some(cap - level)
}

/// Whether the quota can pay anything. Until `unreachable_until`, the tokens in other regions do not count.
fn can_pay(quota: &Line<'_>, view: &View, unreachable_until: Micros) -> bool {
    let [in_reach, at_hand, _] = judge::payable_token_estimates(quota, view);
    if clock::now() < unreachable_until { at_hand } else { in_reach }.is_positive()
}

/// Divides an unconditional cost or a refund between quotas and credit, by reading their balances first.
///
/// # Errors
/// The store has failed. Nothing has been charged.
pub async fn divide_by_reading(
    core: &Core,
    store: &impl Store,
    order: &mut Order<'_>,
    payers: Payers,
) -> Result<(), StoreError> {
    let whole = order.lines[payers.credit].whole_cost();
    if sources::is_plan_empty(order, payers) && whole.is_positive() {
        sources::divide(order, payers, Tokens::ZERO);
        return Ok(());
    }
    let (mut reading, read) = read_all(core, store, order, payers).await?;
    if whole < Tokens::ZERO {
        // Refund to the credit no more than its bucket has room for. The settlement of a request from an
        // earlier window may have used some of that room.
        let room = reading.lines[read.credit].stored().map_or(Tokens::ZERO, |got| got.cap - got.level);
        let returned = sources::paid_by_credit(&reading, read.credit).0.min(room).min(-whole).or_zero();
        sources::divide(order, payers, whole + returned);
        return Ok(());
    }
    let views = read_fresh_views(core, &mut reading).await;
    // Credit that has paid part of an estimate also pays what its settlement adds, even if the estimate took
    // its last tokens.
    let has_paid = !order.lines[payers.credit].is_idle();
    let has_credit = has_paid || tokens_left(&reading, &views, read.credit).is_positive();
    let room = |at: usize| match reading.lines[at].is_limited() {
        true => tokens_left(&reading, &views, at) - cost_of_earlier_lines(order, payers.first + at),
        // The quota's window has ended. Assume that it is as used up as the estimate found it.
        false if has_paid => Tokens::ZERO,
        false if order.is_settlement() => whole,
        // A report for an ended window has no estimate to go by, so use that window's usage.
        false => {
            let (quota, used) = (&reading.lines[at], views[at].used_everywhere(reading.used_of(at)));
            sources::paid_for(quota)
                .zip(used)
                .map_or(whole, |(of, used)| quota.scale().tokens(of.size - used))
        }
    };
    let in_plan = read.quotas().map(room).fold(whole, Tokens::min).or_zero();
    sources::divide(order, payers, if has_credit { in_plan } else { whole });
    // Credit can take over a quota's debt later only if the quota's window is still running. A charge to an
    // ended window cannot be moved, and has not touched the current window.
    let is_movable =
        order.lines[payers.quotas()].iter().all(|quota| quota.is_limited() && quota.charges_always());
    if has_credit && in_plan.is_positive() && is_movable {
        sources::change_portion(&mut order.lines[payers.credit], |portion| portion.covers_quota_debt = true);
    }
    Ok(())
}

/// Reads the balances of these quotas and their credit without charging them. Returns an order with only
/// their lines, the lines' indices in that order, and the view of each line.
///
/// # Errors
/// The store has failed.
pub async fn read_balances<'a>(
    core: &Core,
    store: &impl Store,
    order: &Order<'a>,
    payers: Payers,
) -> Result<(Order<'a>, Payers, Vec<View>), StoreError> {
    let (mut reading, read) = read_all(core, store, order, payers).await?;
    let views = read_fresh_views(core, &mut reading).await;
    Ok((reading, read, views))
}

/// For a zero-cost check: lets the credit deny the request if the credit is in debt and one of its quotas is
/// used up.
async fn let_credit_debt_deny(
    core: &Core,
    store: &impl Store,
    order: &mut Order<'_>,
    payers: Payers,
) -> Result<(), StoreError> {
    let (reading, read, views) = read_balances(core, store, order, payers).await?;
    let is_used_up = read.quotas().any(|at| !tokens_left(&reading, &views, at).is_positive());
    if is_used_up && tokens_left(&reading, &views, read.credit) < Tokens::ZERO {
        set_payer_state(&mut order.lines[payers.credit], PayerState::Pays);
    }
    Ok(())
}

/// Reads the buckets of these `payers` from the store without charging them. Returns an order of just their
/// lines, and their indices in it.
async fn read_all<'a>(
    core: &Core,
    store: &impl Store,
    order: &Order<'a>,
    payers: Payers,
) -> Result<(Order<'a>, Payers), StoreError> {
    let mut reading = Order::of(order.lines[payers.all()].iter().map(as_reading));
    if core.active().awaits_store || attempt::first(core, store, &mut reading, None).await.is_err() {
        return Err(StoreError::Unavailable);
    }
    Ok((reading, Payers { first: 0, credit: payers.quotas().len() }))
}

/// Reads the view of each line, after waiting briefly for any that is stale.
async fn read_fresh_views(core: &Core, reading: &mut Order<'_>) -> Vec<View> {
    let mut views = look::views_of(core, reading);
    look::refresh_stale_views(core, reading, &mut views, None).await;
    if alone::has_debts(reading) {
        alone::allow_debts(core, reading, &views);
    }
    views
}

/// The line's charge without a cost or a usage label, so that the store only reads its bucket.
fn as_reading<'a>(line: &Line<'a>) -> LineCharge<'a> {
    let mut charge = LineCharge { rule: ChargeRule::Fitting, ..LineCharge::clone(line) };
    charge.matched.cost = Tokens::ZERO;
    charge.counter.iter_mut().for_each(|counter| counter.label.clear());
    let payer_state = if line.is_idle() { line.payer_state() } else { PayerState::Idle };
    charge
        .portion
        .iter_mut()
        .for_each(|portion| (portion.whole, portion.payer_state) = (Tokens::ZERO, payer_state));
    charge
}

/// The tokens that the customer has left in all regions together, for the limit of line `at`.
pub fn tokens_left(order: &Order<'_>, views: &[View], at: usize) -> Tokens {
    judge::quota_tokens_left(&order.lines[at], &views[at], order.used_of(at))
}

/// The total cost that the lines before `at` ask of line `at`'s bucket. Two descriptors of a request may
/// match the same bucket.
fn cost_of_earlier_lines(order: &Order<'_>, at: usize) -> Tokens {
    let same = order.lines[..at].iter().filter(|line| line.bucket() == order.lines[at].bucket());
    same.map(|line| line.cost().or_zero()).sum()
}

/// Returns whether the request must start again with another division between quotas and credit. Adds what
/// the store's last answer shows to the `findings`. On a restart it also moves the `deadline` earlier, so
/// that all attempts together wait for leases at most twice.
pub async fn must_start_again(
    (order, views): (&mut Order<'_>, &[View]),
    findings: &mut Findings,
    deadline: &mut Option<Instant>,
) -> bool {
    let (mut has_new_finding, mut is_contended) = (false, false);
    for payers in order.with_credit() {
        if order.is_skipped() {
            repeat_division(order, payers);
        } else if order.is_answered() && !views.is_empty() && is_conditional(&order.lines[payers.first]) {
            payers.quotas().for_each(|at| cache_used_up(order, views, at));
            if order.outcome == OrderOutcome::Admitted {
                continue;
            }
            let mut quotas = order.lines[payers.quotas()].iter();
            is_contended |= quotas.any(|quota| quota.denies() && quota.waited == Waited::Outbid);
            match finding_of_plan((order, views), payers, findings) {
                Some(PlanFinding::NoCredit) if order.lines[payers.credit].is_idle() => {
                    deny_for_credit((order, views), payers);
                    is_contended = false;
                }
                Some(finding) if findings.of(order, payers) != Some(finding) => {
                    findings.of_plans.push((PlanFindingKey::of(order, payers), finding));
                    has_new_finding = true;
                }
                // The same finding would lead to the same attempt, without end.
                Some(_) | None => {}
            }
        }
    }
    if !has_new_finding && !is_contended {
        return false;
    }
    let has_waited = order.lines.iter().any(|line| line.waited != Waited::Not);
    if findings.until.is_none() {
        findings.second_wait = (!has_waited).then_some(*deadline);
    } else if let Some(deadline) = findings.second_wait.take_if(|_| has_waited && has_new_finding) {
        // Waiting for the plan has used up the time, and credit may need a lease too, so allow a second wait.
        findings.until = Some(lease_wait_deadline(order, deadline));
    }
    let until = findings.end_of_waits(order, *deadline);
    if !has_new_finding {
        if until <= Instant::now() + CONTENTION_PAUSE {
            return false;
        }
        tokio::time::sleep(CONTENTION_PAUSE).await;
    }
    (findings.attempts, *deadline) = (findings.attempts + u32::from(has_new_finding), Some(until));
    true
}

/// An order that the store has denied, with the view of each line.
type DeniedOrder<'d, 'a> = (&'d Order<'a>, &'d [View]);

/// Why the line with index `at` denies the order, if it does.
fn reason((order, views): DeniedOrder<'_, '_>, at: usize) -> Option<Reason> {
    let verdict = || judge::verdict_of((order, at), &views[at], order.used_of(at), false);
    order.lines[at].denies().then(|| verdict().reason)
}

/// What a denial shows about the plan of these `payers`. `None` if no other division would help, so that the
/// denial stands.
fn finding_of_plan(
    denied @ (order, views): DeniedOrder<'_, '_>,
    payers: Payers,
    findings: &Findings,
) -> Option<PlanFinding> {
    let is_refilled = |quota: &Line<'_>| {
        quota
            .payer_state()
            .spent_min()
            .zip(quota.stored())
            .is_some_and(|(least, got)| got.cap - got.level < least)
    };
    if order.lines[payers.quotas()].iter().any(is_refilled) {
        return Some(PlanFinding::Refilled);
    }
    if reason(denied, payers.credit) == Some(Reason::OverLimit) {
        // A check without a cost is denied by the credit's debt, which no other division changes.
        return order.lines[payers.credit].whole_cost().is_positive().then_some(PlanFinding::NoCredit);
    }
    // Skip a quota that lacked only a lease. It did not wait for that lease, because another limit denies the
    // request.
    let excused_lines = judge::excused_lines(order, views);
    let each = payers
        .quotas()
        .filter(|at| excused_lines.get(*at) != Some(&true))
        .filter_map(|at| finding_of_quota(denied, (payers, at), findings));
    each.reduce(|a, b| match (a, b) {
        (PlanFinding::Left(a), PlanFinding::Left(b)) => PlanFinding::Left(a.min(b)),
        _ => PlanFinding::NoCredit,
    })
}

/// Like `finding_of_plan`, for the quota in line `at`, as if it were the plan's only one.
fn finding_of_quota(
    denied @ (order, views): DeniedOrder<'_, '_>,
    (payers, at): (Payers, usize),
    findings: &Findings,
) -> Option<PlanFinding> {
    let is_over = match reason(denied, at).filter(|_| !planted(Bug::CreditNotAsked))? {
        Reason::OverLimit => true,
        Reason::NoLease | Reason::Withheld => false,
        _ => return None,
    };
    let (quota, share) = (&order.lines[at], |tokens| usable_part(order, at, tokens));
    // If a cost that the quota seemed to cover did not fit, the tenant's other requests are about to take
    // those tokens. So try only smaller amounts.
    let is_untried = |tokens: &Tokens| *tokens < quota.cost() && findings.attempts < ATTEMPTS_MAX;
    let anywhere = share(tokens_left(order, views, at));
    let payable = judge::payable_token_estimates(quota, &views[at])
        .into_iter()
        .map(share)
        .map(|tokens| tokens.min(anywhere));
    let mut untried = payable.skip(usize::from(!is_over)).filter(is_untried);
    let tokens = untried.next().filter(|_| !is_over || is_untried(&anywhere)).unwrap_or_default();
    let suffices = |tokens: Tokens| {
        tokens_left(order, views, payers.credit) >= (quota.whole_cost() - tokens).max(quota.scale().one())
    };
    let has_credit_failed = findings.of(order, payers) == Some(PlanFinding::NoCredit);
    if !has_credit_failed && (suffices(tokens) || is_over && !order.lines[payers.credit].is_idle()) {
        Some(PlanFinding::Left(tokens))
    } else if is_over && is_untried(&anywhere) && suffices(anywhere) {
        // The tenant has enough tokens, and only a fault keeps them out of reach. Ask the plan for all that
        // it has in any region, so that the denial's reason is the fault. The credit may have failed only
        // because it was asked to cover the plan's unreachable tokens.
        Some(PlanFinding::Left(anywhere))
    } else {
        is_over.then_some(PlanFinding::NoCredit)
    }
}

/// How many of these `tokens` the quota in line `at` can use: at most its size, less what earlier lines ask
/// of the same bucket. The pool may hold more than that size if the quota has just been raised.
fn usable_part(order: &Order<'_>, at: usize, tokens: Tokens) -> Tokens {
    (tokens.min(order.lines[at].size()) - cost_of_earlier_lines(order, at)).or_zero()
}

/// Marks the credit as too small for the request. A retry can pass once the quotas can pay the part that the
/// credit cannot. So a quota that could pay that part now stops denying, and does not set the retry time.
fn deny_for_credit((order, views): (&mut Order<'_>, &[View]), payers: Payers) {
    let rest = order.lines[payers.credit].whole_cost() - tokens_left(order, views, payers.credit).or_zero();
    let has_rest = |at: &usize| rest <= usable_part(order, *at, tokens_left(order, views, *at));
    let denying = payers.quotas().filter(|at| order.lines[*at].denies());
    let (enough, lacking): (Vec<_>, Vec<_>) = denying.partition(has_rest);
    if !lacking.is_empty() && order.lines[payers.first].rule == ChargeRule::Fitting {
        enough.into_iter().for_each(|at| set_payer_state(&mut order.lines[at], PayerState::Idle));
        lacking.into_iter().for_each(|at| sources::assign(&mut order.lines[at], rest, PayerState::Pays));
    }
    set_payer_state(&mut order.lines[payers.credit], PayerState::TooLittle);
}

/// Caches for later requests whether the quota in line `at` is used up.
fn cache_used_up(order: &Order<'_>, views: &[View], at: usize) {
    let quota = &order.lines[at];
    let Some(resolved) = &quota.resolved else { return };
    let unreachable_until = match quota.waited {
        Waited::InVain | Waited::TooBriefly if quota.denies() => clock::now() + UNREACHABLE_FOR,
        _ => resolved.used_up().map_or(Micros::ZERO, |known| known.unreachable_until),
    };
    let stored =
        quota.stored().filter(|_| quota.is_pooled() && !can_pay(quota, &views[at], unreachable_until));
    resolved.set_used_up(stored.map(|&StoreAnswer { level, cap, .. }| UsedUp {
        level,
        cap,
        at: order.now,
        unreachable_until,
    }));
}

/// Divides a retry's cost between plan and credit as the original request's was.
fn repeat_division(order: &mut Order<'_>, payers: Payers) {
    let whole = order.lines[payers.credit].whole_cost();
    let paid =
        sources::paid_by_credit(order, payers.credit).1.clamp(whole.min(Tokens::ZERO), whole.or_zero());
    match paid {
        Tokens::ZERO => sources::plan_alone(order, payers),
        _ => sources::divide(order, payers, whole - paid),
    }
}
