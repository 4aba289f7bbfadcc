//! Decides a request by its policies' `on_store_failure` while the store fails.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. *Local buckets* are the in-memory buckets of
//! `on_store_failure: local`.

use super::deferred;
use crate::charge::{ChargeRule, LineCharge};
use crate::line::{Line, TokenSource};
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use crate::steps::{sharing, sources, store_call};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::Overdraw;
use quorate_quota::matching::MatchedCharge;
use quorate_quota::policy::OnStoreFailure;
use quorate_store::StoreError;

/// Records the store's failure, and charges the lines with `on_store_failure: local` to the local buckets,
/// unless another policy denies.
pub async fn decide(core: &Core, order: &mut Order<'_>, error: StoreError) {
    forget_answer(order, error);
    if !order.has_fair_shares {
        return without_store(core, order, error).await;
    }
    sharing::before_take(core, order, None);
    without_store(core, order, error).await;
    sharing::after_take(core, order);
}

async fn without_store(core: &Core, order: &mut Order<'_>, error: StoreError) {
    sources::fall_back(order, error);
    deferred::repeat_division(core, order);
    core.metrics().store_error(error.name());
    core.denials().invalidate_all();
    // A shadow passes every request, whatever its `on_store_failure`.
    for line in order.limited().filter(|line| !line.is_idle() && !line.policy.policy.shadow) {
        core.meter().fell_back(line.policy.id, &line.matched.bucket);
        line.policy.metrics.fell_back(line.policy.policy.on_store_failure);
    }
    // The caller will resend a usage report that has an id, and the local buckets would charge it twice.
    let is_repeatable =
        order.step.is_some() && order.lines.iter().any(|line| line.rule == ChargeRule::Reported);
    let chooses = |line: &Line<'_>, choice| line.policy.policy.on_store_failure == choice;
    let denies = |line: &Line<'_>| {
        line.is_undivided_refund()
            || line.is_enforced() && (chooses(line, OnStoreFailure::Deny) || line.meets_zero_limit())
    };
    if is_repeatable || order.limited().any(denies) {
        return;
    }
    let is_local = |line: &Line<'_>| chooses(line, OnStoreFailure::Local) && !line.is_idle();
    // Without its store the region knows nothing of the tenant, so all of the overdraft may be used.
    for line in order.limited_mut().filter(|line| is_local(line) && line.overdraft().is_positive()) {
        line.terms.source =
            TokenSource::Overdraft(Overdraw { tokens: line.overdraft(), beside_cap: Tokens::MAX });
    }
    let take = store_call::build(order.limited().filter(|line| is_local(line)), None);
    let matched = |line: &Line<'_>| MatchedCharge { bucket: line.name, ..line.matched };
    let matched: Vec<_> = order.limited().filter(|line| is_local(line)).map(matched).collect();
    if let Some(taken) = core.local_buckets().take(take, &matched).await {
        let local = order.limited_mut().filter(|line| is_local(line));
        local.zip(&taken.outcomes).for_each(|(line, outcome)| line.note(Some(outcome)));
    }
}

/// Marks the order as failed in the store. Clears each line's last answer, and any terms that depend on the
/// store.
pub fn forget_answer(order: &mut Order<'_>, error: StoreError) {
    (order.outcome, order.receipt, order.in_flight) = (OrderOutcome::StoreDown(error), None, None);
    order.used.clear();
    for line in &mut order.lines {
        // The store may already hold the region's automatic lease for this window, so the local buckets must
        // not add it again.
        *line = line.with(LineCharge { standing: Tokens::ZERO, ..LineCharge::clone(line) });
        line.note(None);
        if line.terms.is_alone() {
            // Only the store knows what the region has admitted alone.
            (line.terms.source, line.owed) = (TokenSource::Own, Tokens::ZERO);
        }
    }
}
