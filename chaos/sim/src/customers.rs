//! The run with customers: their terms change during the faults, and their callers retry and settle.
//!
//! `checks::customers` watches their bounds. Once the cluster has healed:
//!
//! - U5: each customer's usage equals its callers' own count, unless the pool says that a region lost some.
//! - U6: after a reduction, the regions give up what they lease above it.
//! - U7: a suspended customer is denied in every region.

mod callers;
pub(super) mod operator;

use super::faults::inject::heal;
use super::liveness::wait_until_settled;
use super::lock::lock;
use super::machine::sleep;
use super::phase::{FAULTS_END, Phase};
use super::policies::customers::{CUSTOMERS, QUOTA, RATE};
use super::violation::Violation;
use super::world::World;
use callers::Bill;
use quorate_pool::Pool;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::limit::{Amount, TokenBucket, Unit};
use quorate_quota::matching::bucket_id;
use quorate_quota::verdict::Reason;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// The healed cluster reports usage, and follows a change of a customer, within this time.
const IN_FORCE_AFTER: Micros = Micros::seconds(8);

/// Sets the customers up before any caller or fault.
pub async fn prepare(world: &Arc<World>) {
    let rates = CUSTOMERS.map(rate_bucket);
    for region in &world.regions {
        let weak = Arc::downgrade(world);
        region.store.on_take.get_or_init(|| {
            Box::new(move |take, spent| {
                weak.upgrade().inspect(|world| world.customers.taken(world.time.now(), take, spent, &rates));
            })
        });
    }
    operator::register(world).await;
    sleep(Micros::seconds(5)).await;
    tokio::spawn(watch_daemons(Arc::clone(world)));
}

pub async fn run(world: Arc<World>) -> Option<Violation> {
    let bills: Arc<[Mutex<Bill>; 3]> = Arc::default();
    let callers = Vec::from_iter(
        (0..world.regions.len())
            .map(|region| tokio::spawn(callers::run(Arc::clone(&world), region, Arc::clone(&bills)))),
    );
    tokio::spawn(operator::run(Arc::clone(&world)));
    if let Some(violation) = world.run_until(FAULTS_END).await {
        return Some(violation);
    }
    heal(&world);
    world.enter(Phase::Quiet);
    futures::future::join_all(callers).await;
    if let Some(violation) = wait_until_settled(&world).await {
        return Some(violation);
    }
    sleep(IN_FORCE_AFTER).await;
    let mut failure =
        CUSTOMERS.into_iter().zip(&*bills).find_map(|(name, bill)| check_usage(&world, name, *lock(bill)));
    if failure.is_none() {
        failure = check_reduction(&world).await;
    }
    world.violation().or(failure.map(|message| Violation { at: world.time.now(), message }))
}

fn rate_bucket(customer: &str) -> BucketId {
    CustomerId::of(customer).mark(bucket_id(RATE, [(RATE, customer)]))
}

/// A daemon may go by older terms than the pool, for as long as it is partitioned.
async fn watch_daemons(world: Arc<World>) {
    while world.phase() != Phase::Over {
        for active in world.regions.iter().flat_map(|region| region.active()) {
            world.customers.seen(
                world.time.now(),
                active.policies().map(|p| &*p.policy),
                &active.customers.customer_map,
            );
        }
        sleep(Micros::millis(20)).await;
    }
}

fn check_usage(world: &World, name: &str, bill: Bill) -> Option<String> {
    world.bound.with_pool(|pool| {
        let rows = || pool.usage().rows(Some(CustomerId::of(name)), None);
        let ever = Window { start: Micros::ZERO, end: Micros::MAX };
        if pool.usage().dropped() > 0
            || !pool.usage().lost_in(ever).is_empty()
            || pool.usage_gaps().all().next().is_some()
        {
            return None;
        }
        world.bills.fetch_add((bill.least > 0).into(), Ordering::Relaxed);
        let used: i64 = rows().map(|row| row.used).sum();
        (!(bill.least..=bill.most).contains(&used)).then(|| {
            format!(
                "U5: {name} has used {used} by the log, and {} to {} by its callers",
                bill.least, bill.most
            )
        })
    })
}

async fn check_reduction(world: &Arc<World>) -> Option<String> {
    let (name, regions) = (CUSTOMERS[0], || world.regions.iter().filter(|region| region.is_member()));
    let limited = |amount| {
        let limit = Amount::Rate(TokenBucket { amount, per: Unit::Second, burst: amount });
        CustomerTerms { limits: [(RATE.into(), limit)].into(), ..CustomerTerms::default() }
    };
    operator::set_surely(world, name, limited(300)).await;
    sleep(IN_FORCE_AFTER).await;
    for region in regions() {
        region.check(RATE, name, Tokens::whole(30)).await;
    }
    // An idle lease shrinks once by itself.
    sleep(Micros::seconds(25)).await;
    operator::set_surely(world, name, CustomerTerms { is_suspended: true, ..limited(2) }).await;
    sleep(IN_FORCE_AFTER).await;
    if let Some((rate, burst)) = world
        .bound
        .with_pool(|pool| leased(pool, rate_bucket(name)))
        .filter(|(rate, burst)| *rate > Rate::per_second(2) || *burst > Tokens::whole(2))
    {
        return Some(format!("U6: regions still lease {rate:?} and {burst:?} of a limit of 2/s"));
    }
    for region in regions() {
        let verdict = region.check(QUOTA, name, Tokens::ZERO).await;
        if verdict
            .as_ref()
            .is_some_and(|verdict| verdict.limits.iter().any(|limit| limit.reason != Reason::Suspended))
        {
            return Some(format!("U7: {} does not deny a suspended customer: {verdict:?}", region.name));
        }
    }
    None
}

fn leased(pool: &Pool, bucket: BucketId) -> Option<(Rate, Tokens)> {
    let leased = pool.balance(pool.ledgers().policy_of(bucket)?, bucket, pool.raft_time())?.leased;
    Some((leased.iter().map(|(rate, _)| *rate).sum(), leased.iter().map(|(_, burst)| *burst).sum()))
}
