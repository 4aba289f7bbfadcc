//! The `--credit` run: customers spend a quota and then prepaid credit, beside a meter.
//!
//! Each customer's caller waits for every answer, and keeps [books] of who has paid. Its estimates overlap.
//! Once all has healed, the [closing] holds the rows against those books, and spends what they say is left.
//!
//! With `--plans` the credit pays past two quotas, and has promotions that [expire](expiries).
//! With `--estimates` the callers are those of [open estimates](estimates).
//!
//! X10 is checked here: without a fault, no bucket's books need mending.

mod books;
mod caller;
mod closing;
mod estimates;
mod expiries;
mod moved_debts;
mod offer;

use self::caller::Caller;
use self::moved_debts::MovedDebts;
use self::offer::{HOURLY, Offer, QUOTA, TURN};
use super::customers::operator::set_surely;
use super::faults::failovers::{Twist, fail_over};
use super::faults::inject::{self, propose_in_background};
use super::machine::{Clock, sleep};
use super::options::Options;
use super::policies::base::DOMAIN;
use super::replay;
use super::rng::SimRng;
use super::setup::Setup;
use super::violation::Violation;
use super::world::World;
use futures::future::join_all;
use quorate_config::policies;
use quorate_pool::{ChangeNote, GiveBack, GiveBackScope, Op, TopUp, TopUpKind};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::matching::bucket_id;
use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

const CUSTOMERS: usize = 100;
const KEY: &str = "customer";
/// The names of the policies.
const POLICIES: [&str; 3] = ["quota", "credit", "meter"];
const HOUR: &str = "hour";
/// 2027-06-01T12:00:00Z, far from the end of any window.
const WALL_START: Micros = Micros::seconds(1_811_851_200);
/// Regions have heard of each other this long after a change, or after a fault has ended.
const KNOWN_AFTER: Micros = Micros::seconds(8);
/// Within this time after the last fault, losses are accounted for and the books have been checked.
const BALANCED_AFTER: Micros = Micros::seconds(75);
/// After this time an ended hour is final, and so is an expiry.
const FINAL_AFTER: Micros = Micros::seconds(930);
const SETTINGS: [&str; 3] = ["mode: strict", "mode: approximate", "mode: approximate, on_fault: serve"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Partition,
    Outage,
    DataLoss,
    /// The daemon goes with its store's data, so nobody remembers the last usage.
    Disaster,
    Crash,
    Election,
    /// Every daemon outlives it.
    Failover,
}

const FAULTS: [Fault; 9] = {
    use Fault::*;
    [Partition, Partition, Outage, Outage, DataLoss, DataLoss, Disaster, Crash, Election]
};

/// What a run has drawn, and its faults so far.
struct Conditions {
    world: Arc<World>,
    /// For the quota and for the credit.
    is_strict: [bool; 2],
    serves: [bool; 2],
    /// When the first fault began, and until when the last one is felt.
    troubled: Cell<Option<(Micros, Micros)>>,
    /// Each fault's region, when it began, and until when it is felt.
    faults: RefCell<Vec<(usize, Micros, Micros)>>,
    data_losses: Cell<u32>,
    /// An operator has given back what was in doubt.
    has_given_back: Cell<bool>,
    moved_debts: Arc<Mutex<MovedDebts>>,
}

/// Odd seeds have faults, or all with `--failovers`, and a quarter have replicas. In most, daemons remember
/// their last answers.
pub async fn run(seed: u64, options: Options) -> anyhow::Result<(Arc<World>, Option<Violation>)> {
    let rng = SimRng::new(seed);
    let settings = [rng.index(SETTINGS.len()), rng.pick(&[0, 0, 1, 2])];
    let options =
        Options { replicas: options.replicas || seed % 8 >= 6, accidents: rng.percent(70), ..options };
    let world = start(&rng, settings.map(|at| SETTINGS[at]), options).await?;
    let conditions = Conditions {
        world: Arc::clone(&world),
        is_strict: settings.map(|at| at == 0),
        serves: settings.map(|at| at == 2),
        troubled: Cell::default(),
        faults: RefCell::default(),
        data_losses: Cell::default(),
        has_given_back: Cell::default(),
        moved_debts: MovedDebts::watch(&world),
    };
    if options.plans {
        sleep(expiries::CAUGHT_UP_WITHIN).await;
    }
    let names = Vec::from_iter((0..CUSTOMERS).map(|number| format!("c{number}")));
    let has_faults = seed % 2 == 1 || options.failovers;
    let (failure, faults) = match options.estimates {
        true => estimates::play(&conditions, &rng, &names, has_faults).await,
        false => play(&conditions, &rng, &names, has_faults).await,
    };
    let mended: u64 = world.regions.iter().map(|region| region.mended_buckets()).sum();
    let needless = (faults.is_empty() && mended > 0)
        .then(|| format!("X10: {mended} buckets were mended without a fault"));
    let violation = failure.or(needless).map(|failure| Violation {
        at: world.time.now(),
        message: format!("{failure}, under {:?}{faults}", settings.map(|at| SETTINGS[at])),
    });
    Ok((Arc::clone(&world), world.violation().or(violation)))
}

/// Returns the first broken rule with its customer's history, and a line for each fault.
async fn play(
    conditions: &Conditions,
    rng: &SimRng,
    names: &[String],
    has_faults: bool,
) -> (Option<String>, String) {
    let (world, has_plans) = (&conditions.world, conditions.world.options.plans);
    let offers = Vec::from_iter(names.iter().map(|_| Offer::draw(rng, has_plans)));
    join_all(
        names.iter().zip(&offers).map(|(name, offer)| register(world, name, offer, CustomerTerms::default())),
    )
    .await;
    sleep(Micros::seconds(2)).await;
    let mut callers = Vec::from_iter(
        names.iter().zip(offers).map(|(name, offer)| Caller::new(conditions, rng.fork(), name, offer)),
    );
    let (_, faults) = futures::join!(
        join_all(callers.iter_mut().map(Caller::play)),
        inject_faults(conditions, rng.fork(), has_faults)
    );
    sleep(if faults.is_empty() { KNOWN_AFTER + KNOWN_AFTER } else { BALANCED_AFTER }).await;
    if conditions.data_losses.get() > 0 && rng.percent(30) {
        give_back(conditions).await;
    }
    if has_plans {
        sleep(FINAL_AFTER).await;
    }
    let with_credit = callers.iter().filter(|caller| caller.books.has_used_credit());
    world.bills.fetch_add(with_credit.count() as u64, Ordering::Relaxed);
    let failures = join_all(callers.iter_mut().map(closing::close)).await;
    let failure =
        names.iter().zip(failures).find_map(|(name, failure)| Some(format!("{}\n  {name}", failure?)));
    (failure, faults)
}

async fn start(
    rng: &SimRng,
    [of_quota, of_credit]: [&str; 2],
    options: Options,
) -> anyhow::Result<Arc<World>> {
    let sold = format!("domain: {DOMAIN}, match: [{{ key: {KEY} }}], customer_key: {KEY}");
    let hourly = format!(
        "- {{ name: {HOUR}, {sold}, {of_quota}, limit: {{ quota: {HOURLY}, per: hour }}, usage: {{ keep: 1d }}, then: credit }}"
    );
    let (hourly, wall_start) = if options.plans { (&*hourly, WALL_START - TURN) } else { ("", WALL_START) };
    let text = format!(
        "policies:
  - {{ name: quota, {sold}, {of_quota}, limit: {{ quota: {QUOTA}, per: year }}, usage: {{ keep: 1d }}, then: credit }}
  - {{ name: credit, {sold}, {of_credit}, limit: {{ quota: 0, per: never }}, usage: {{ keep: 1d }} }}
  - {{ name: meter, {sold}, unlimited: true, usage: {{ per: day, keep: 1d }} }}
  {hourly}"
    );
    let policies =
        policies::parse("credit.yaml".as_ref(), &text, None).map_err(|error| anyhow::anyhow!("{error}"))?;
    let (founders, delay) = (options.regions.unwrap_or(3), Micros::millis(rng.pick(&[1, 20, 40])));
    let names = Vec::from_iter((0..founders).map(|number| format!("r{number}").into()));
    let replay = Setup::replay(rng, policies[0].clone());
    let setup = Setup { names, founders, delay, policies, wall_start: Some(wall_start), ..replay };
    let world = World::with_setup(rng.fork(), &setup, options)?;
    for region in &world.regions {
        region.store.set_can_fail_over(options.failovers && rng.percent(50));
        region.store.set_slow(Micros::millis(rng.pick(&[0, 2])), 0);
        region.replicas.iter().for_each(|replica| replica.machine.clocks().wall = Clock::reading(wall_start));
        let machines = region.replicas.iter().map(|replica| &replica.machine).chain([&region.machine]);
        for machine in machines.chain(region.standby.iter().map(|standby| &standby.machine)) {
            options.estimates.then(|| machine.receipts_ttl.set(estimates::LIFETIME.to_duration()));
        }
    }
    replay::cluster::start_regions(&world, &setup, |_, _| delay);
    world.consensus.force_election(0);
    sleep(Micros::seconds(5)).await;
    Ok(world)
}

async fn register(world: &World, customer: &str, offer: &Offer, terms: CustomerTerms) {
    set_surely(world, customer, terms).await;
    let policy =
        world.bound.with_pool(|pool| Some(pool.policies().find(|view| view.policy.is_prepaid())?.id));
    let Some(policy) = policy else { return };
    let top_up = |amount: i64, id| {
        let name = CustomerId::of(customer).mark(bucket_id(POLICIES[1], [(KEY, customer)]));
        let (amount, note) = (amount.unsigned_abs(), ChangeNote::default());
        TopUp { policy, name, customer: customer.into(), amount, id, note }
    };
    if offer.bought > 0 {
        propose_in_background(
            world,
            0,
            [Op::TopUp {
                top_up: Box::new(top_up(offer.bought, customer.to_owned())),
                kind: TopUpKind::Add,
                expires: None,
            }],
        );
    }
    for (number, promotion) in offer.promotions.iter().enumerate().rev() {
        let expires = world.wall_start.unwrap_or_default() + promotion.expires;
        let top_up = Box::new(top_up(promotion.amount, number.to_string()));
        propose_in_background(world, 0, [Op::TopUp { top_up, kind: TopUpKind::Add, expires: Some(expires) }]);
    }
}

/// Returns a line for each fault.
async fn inject_faults(conditions: &Conditions, rng: SimRng, has_faults: bool) -> String {
    let (world, mut told) = (&conditions.world, String::new());
    for _ in 0..if has_faults { rng.int(1, 3) } else { 0 } {
        sleep(rng.time(Micros::seconds(3), Micros::seconds(15))).await;
        let (region, length) =
            (rng.index(world.regions.len()), rng.time(Micros::seconds(1), Micros::seconds(8)));
        let now = world.time.now();
        let since = conditions.troubled.get().map_or(now, |(since, _)| since);
        conditions.troubled.set(Some((since, now + length + KNOWN_AFTER)));
        let is_failover = world.options.failovers && rng.percent(70);
        let fault = if is_failover { Fault::Failover } else { FAULTS[rng.index(FAULTS.len())] };
        match fault {
            Fault::Partition => inject::partition(world, &[region], false, length),
            Fault::Outage => inject::stop_store(world, region, length),
            Fault::DataLoss | Fault::Disaster => {
                conditions.data_losses.set(conditions.data_losses.get() + 1);
                if matches!(fault, Fault::Disaster) {
                    inject::crash(world, region, length);
                }
                inject::lose_data(world, region);
            }
            Fault::Crash => inject::crash(world, region, length),
            Fault::Election => world.consensus.force_election(region),
            Fault::Failover => {
                fail_over(world, region, (length, rng.pick(&[Twist::None, Twist::SecondFailover])), |_| ())
                    .await;
                conditions.troubled.set(Some((since, world.time.now() + KNOWN_AFTER)));
            }
        }
        let until = conditions.troubled.get().map_or(now, |(_, until)| until);
        conditions.faults.borrow_mut().push((region, now, until));
        told +=
            &format!("\n  {} ms, r{region}: {fault:?}, for {} ms", now.ceil_millis(), length.ceil_millis());
        sleep(length + Micros::millis(1)).await;
    }
    told
}

async fn give_back(conditions: &Conditions) {
    let give = conditions.world.bound.with_pool(|pool| GiveBack {
        policies: pool.statements().policies().collect(),
        version: pool.version(),
        note: ChangeNote::default(),
    });
    conditions.has_given_back.set(true);
    propose_in_background(&conditions.world, 0, [Op::GiveBack(Box::new(give), GiveBackScope::All)]);
    sleep(KNOWN_AFTER).await;
}
