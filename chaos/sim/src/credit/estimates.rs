//! The `--estimates` variant: each customer's calls are open estimates, whose callers die, go on for long or
//! return late. Once all have lapsed, the [judge] holds the rows against what the callers have confirmed.

mod call;
mod judge;

use self::call::Call;
use super::offer::Offer;
use super::{BALANCED_AFTER, Conditions, FINAL_AFTER, POLICIES, inject_faults, register};
use crate::machine::sleep;
use crate::rng::SimRng;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::Amount;
use std::sync::atomic::Ordering;

/// The daemons' `receipts.ttl`, which is the shortest that they take.
pub const LIFETIME: Micros = Micros::seconds(60);
/// A region lets nothing lapse for this long after an outage or a start.
const GRACE: Micros = Micros::seconds(35);

struct Customer<'a> {
    name: &'a str,
    offer: Offer,
    calls: Vec<Call>,
}

/// Returns the first broken rule with its customer's history, and a line for each fault.
pub async fn play(
    conditions: &Conditions,
    rng: &SimRng,
    names: &[String],
    has_faults: bool,
) -> (Option<String>, String) {
    let world = &conditions.world;
    let draw = |name| {
        let offer = Offer::draw(rng, world.options.plans);
        // Those who pay as they go show plainly what their promotions have paid for.
        let offer = if rng.percent(25) { Offer { quota: 0, ..offer } } else { offer };
        let calls = (0..rng.int(2, 8)).map(|_| Call::draw(rng, world)).collect();
        Customer { name, offer, calls }
    };
    let mut customers = Vec::from_iter(names.iter().map(String::as_str).map(draw));
    join_all(customers.iter().map(|Customer { name, offer, .. }| {
        let limits = (offer.quota == 0).then(|| (POLICIES[0].into(), Amount::Quota(0)));
        register(
            world,
            name,
            offer,
            CustomerTerms { limits: limits.into_iter().collect(), ..CustomerTerms::default() },
        )
    }))
    .await;
    sleep(Micros::seconds(2)).await;
    let calls = customers.iter_mut().flat_map(|Customer { name, calls, .. }| {
        calls.iter_mut().enumerate().map(|(number, call)| call.play(conditions, name, number))
    });
    // The first faults meet the checks, and the others the lapses and the late settlements.
    let faults = async {
        let first = inject_faults(conditions, rng.fork(), has_faults).await;
        sleep(rng.time(Micros::ZERO, LIFETIME)).await;
        first + &inject_faults(conditions, rng.fork(), has_faults).await
    };
    let (_, faults) = futures::join!(join_all(calls), faults);
    sleep(LIFETIME + GRACE + BALANCED_AFTER).await;
    if world.options.plans {
        sleep(FINAL_AFTER).await;
    }
    let with_lapse = customers.iter().filter(|of| of.calls.iter().any(|call| call.abandoned()[0] > 0));
    world.bills.fetch_add(with_lapse.count() as u64, Ordering::Relaxed);
    let failures = join_all(customers.iter().map(|customer| judge::close(conditions, customer))).await;
    (failures.into_iter().flatten().next(), faults)
}
