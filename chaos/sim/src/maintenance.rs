//! The run in which stores fail over to copies that lag, while daemons run on or stop in order. It costs
//! nothing.
//!
//! - F1: each region keeps its dataset, nothing is withheld, and usage has no gap.
//! - F2: each customer's usage equals its callers' count, and none is denied as if it were over its limit.
//! - F3: see [`checks::resent`](super::checks::resent).

use super::callers::buckets::run_callers;
use super::callers::permits::spawn_holders;
use super::checks::resent;
use super::faults::failovers::{Twist, fail_over};
use super::lock::lock;
use super::machine::sleep;
use super::phase::Phase;
use super::policies::accidents::{SERVED, STRICT};
use super::region::Region;
use super::store::server::StoreServer;
use super::violation::Violation;
use super::world::World;
use futures::future::join_all;
use quorate_pool::Pool;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::CustomerId;
use quorate_quota::verdict::{Reason, Verdict};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

const FAILOVERS: usize = 3;
/// The longest lags, in milliseconds. Daemons remember them all.
const LAGS: [i64; 6] = [0, 100, 2_000, 2_000, 10_000, 45_000];
/// Every recovery has ended this long after the daemons have reached the new server.
const CALLED_AFTER: Micros = Micros::seconds(6);
/// A member has judged a silent replica, and reported everything, within this time.
const SETTLED_AFTER: Micros = Micros::seconds(20);
const CUSTOMERS_PER_REGION: usize = 3;

pub async fn run(world: Arc<World>) -> Option<Violation> {
    sleep(Micros::seconds(5)).await;
    let before = world.bound.with_pool(datasets);
    let deploys = Vec::from_iter(world.regions.iter().map(|_| AtomicBool::new(false)));
    for region in &world.regions {
        region.store.set_slow(Micros::millis(world.rng.pick(&[0, 2])), 0);
        tokio::spawn(run_callers(Arc::clone(&world), region.number));
        spawn_holders(&world, region.number);
    }
    let customers = world.regions.iter().flat_map(|region| {
        let (world, is_deployed) = (&world, &deploys[region.number]);
        (0..CUSTOMERS_PER_REGION).map(move |number| bill(world, region, number, is_deployed))
    });
    let maintain_all = async {
        let each = world.regions.iter().map(|region| maintain(&world, region, &deploys[region.number]));
        let differences = join_all(each).await;
        world.enter(Phase::Quiet);
        differences.into_iter().flatten().next()
    };
    let (difference, bills) = futures::join!(maintain_all, join_all(customers));
    sleep(SETTLED_AFTER).await;
    world.bills.fetch_add(bills.len() as u64, Ordering::Relaxed);
    let failure = world.bound.with_pool(|pool| {
        let wrong_bill = || bills.into_iter().find_map(|bill| bill.and_then(|bill| bill.check(pool)).err());
        check_no_loss(pool, &before).or_else(wrong_bill)
    });
    let failure = failure.map(|message| Violation { at: world.time.now(), message });
    world.violation().or(failure).or(difference)
}

/// Fails the region's store over a few times, and checks F3. The region `is_deployed` while a daemon
/// restarts.
async fn maintain(world: &Arc<World>, region: &Region, is_deployed: &AtomicBool) -> Option<Violation> {
    let replaced = Arc::<Mutex<Option<Arc<StoreServer>>>>::default();
    let found = Arc::<Mutex<Option<Violation>>>::default();
    let (store, old, first, time) =
        (Arc::downgrade(&region.store), Arc::clone(&replaced), Arc::clone(&found), world.time);
    region.store.on_resent.get_or_init(|| {
        Box::new(move || {
            let servers = lock(&old).take().zip(store.upgrade());
            if let Some(message) = servers.and_then(|(old, new)| resent::check(&old, &new)) {
                lock(&first).get_or_insert(Violation { at: time.now(), message });
            }
        })
    });
    for _ in 0..FAILOVERS {
        let lag = world.rng.time(Micros::ZERO, Micros::millis(world.rng.pick(&LAGS)));
        let twist = world.rng.pick(&Twist::HARMLESS);
        is_deployed.store(twist.has_stop(), Ordering::Relaxed);
        fail_over(world, region.number, (lag, twist), |old| *lock(&replaced) = Some(Arc::clone(old))).await;
        sleep(if twist.has_stop() { SETTLED_AFTER } else { CALLED_AFTER }).await;
    }
    lock(&found).take()
}

/// What one customer's caller has been charged.
struct Bill {
    customer: String,
    charged: i64,
}

impl Bill {
    fn check(self, pool: &Pool) -> Result<(), String> {
        let Self { customer, charged } = self;
        let used: i64 = pool.usage().rows(Some(CustomerId::of(&customer)), None).map(|row| row.used).sum();
        (used == charged).then_some(()).ok_or(format!("F2: {customer} is billed {used} for {charged}"))
    }
}

/// Sends requests within the limit, and repeats each until it has an answer. The region's first customer is
/// served without the store. The others settle their estimates.
async fn bill(
    world: &World,
    region: &Region,
    number: usize,
    is_deployed: &AtomicBool,
) -> Result<Bill, String> {
    let (rng, customer) = (&world.rng, format!("{}-{number}", region.name));
    let (mut charged, mut requests) = (0, 0);
    let pause = || sleep(rng.time(Micros::millis(5), Micros::millis(400)));
    while world.phase() == Phase::Faults {
        pause().await;
        let estimate = rng.int(1, 40);
        if number == 0 {
            let verdict = region.check(SERVED, &customer, Tokens::whole(estimate)).await;
            if verdict.is_some_and(|verdict| verdict.allowed) {
                charged += estimate;
            } else if !is_deployed.load(Ordering::Relaxed) {
                return Err(format!("F2: {customer} is not served"));
            }
            continue;
        }
        requests += 1;
        let (id, deadline) = (format!("{customer}-{requests}"), world.time.now() + SETTLED_AFTER);
        let in_time =
            || (world.time.now() < deadline).then_some(()).ok_or(format!("F2: {id} gets no answer"));
        let receipt = loop {
            match region.check_once((STRICT, &customer), estimate, &id).await {
                Some(answer) if answer.verdict.allowed => break answer.receipt,
                Some(answer) if is_refused(&answer.verdict) => {
                    return Err(format!("F2: {id} is denied: {:?}", answer.verdict));
                }
                _ => in_time()?,
            }
            pause().await;
        };
        let (receipt, actual) = (receipt.ok_or(format!("F2: {id} has no receipt"))?, rng.int(0, 60));
        loop {
            pause().await;
            match region.settle(&receipt, actual).await {
                Some(true) => break,
                Some(false) => return Err(format!("F2: the receipt of {id} is gone")),
                None => in_time()?,
            }
        }
        charged += actual;
    }
    Ok(Bill { customer, charged })
}

/// Whether a denial has another reason than that the store, or a lease for it, is on its way.
fn is_refused(verdict: &Verdict) -> bool {
    verdict.binding().is_some_and(|limit| !matches!(limit.reason, Reason::StoreUnavailable | Reason::NoLease))
}

fn datasets(pool: &Pool) -> Vec<Option<u64>> {
    pool.members().map(|member| pool.cluster().dataset_id(member.id)).collect()
}

fn check_no_loss(pool: &Pool, before: &[Option<u64>]) -> Option<String> {
    let (after, now) = (datasets(pool), pool.cluster().time(pool.raft_time()).unwrap_or_default());
    if after != before {
        return Some(format!("F1: the datasets {before:?} have become {after:?}"));
    }
    let withheld = pool.withheld(now).first().map(|part| format!("F1: tokens are withheld: {part:?}"));
    withheld.or_else(|| pool.usage_gaps().all().next().map(|gap| format!("F1: usage has a gap: {gap:?}")))
}
