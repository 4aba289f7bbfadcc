//! The run with one accident of one region, which checks the marks of usage both ways.
//!
//! Callers stay within their limits, and take a new name every few seconds. An hour ends during the accident.
//!
//! - G1: nobody is billed more than it was admitted.
//! - G2: whoever is billed less has a marked row, or no row and a gap that names its policy and its time.
//! - G3: a policy is short or marked only if the accident can lose its usage.
//! - G4: no row of a customer who registers after the accident is marked.

use super::customers::operator::set_surely;
use super::lock::lock;
use super::machine::sleep;
use super::phase::Phase;
use super::policies::accidents::{SERVED, STRICT};
use super::region::Region;
use super::violation::Violation;
use super::world::World;
use quorate_pool::{Op, Pool, UsageRow};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::verdict::Status;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// How long callers keep one name.
const NAME_LASTS: Micros = Micros::seconds(4);
/// A member has judged a silent replica, and reported everything, within this time.
const SETTLED_AFTER: Micros = Micros::seconds(25);
/// Cluster time is this close to a member's estimate of it.
const TIME_ERROR: Micros = Micros::seconds(1);
const LATER: &str = "later";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accident {
    /// All daemons stop in order, and the store loses its data.
    Reboot,
    /// The same, but the member starts on a copy of its folder, which does not vouch for the stop.
    RebootOnCopy,
    /// The member is killed while the store is well.
    MemberKilled,
    /// The store loses its data, and every daemon runs on.
    DataLoss,
    /// Every daemon is killed, and the store loses its data.
    Crash,
    /// The replicas outlast their member, and the store loses its data before the next one.
    LossBehindMember,
    /// A replica is cut off from the store, and comes back.
    ReplicaCutOff,
    /// A replica is cut off, and then killed. It has a successor, or an operator ends its gap.
    ReplicaKilled,
}

impl Accident {
    fn may_lose(self, policy: &str) -> bool {
        match self {
            Self::Reboot | Self::MemberKilled | Self::ReplicaCutOff => false,
            Self::ReplicaKilled => policy == SERVED,
            Self::RebootOnCopy | Self::DataLoss | Self::Crash | Self::LossBehindMember => true,
        }
    }
}

/// What the callers of one name and policy were admitted.
#[derive(Clone, Copy, Debug, Default)]
struct Bill {
    admitted: i64,
    in_doubt: i64,
    /// The wall time of the first and of the last request.
    times: Option<(Micros, Micros)>,
}

type Bills = BTreeMap<(&'static str, String), Bill>;

pub async fn run(world: Arc<World>) -> Option<Violation> {
    use Accident::*;
    // The first region may have a standby, which would take over.
    let region = Arc::clone(world.regions.last()?);
    let all =
        [Reboot, RebootOnCopy, MemberKilled, DataLoss, Crash, LossBehindMember, ReplicaCutOff, ReplicaKilled];
    let accident = world.rng.pick(if region.replicas.is_empty() { &all[..5] } else { &all });
    let bills = Arc::<Mutex<Bills>>::default();
    sleep(Micros::seconds(5)).await;
    let callers = tokio::spawn(call(Arc::clone(&world), Arc::clone(&region), Arc::clone(&bills)));
    sleep(world.rng.time(Micros::seconds(8), Micros::seconds(12))).await;
    happen(&world, &region, accident).await;
    sleep(SETTLED_AFTER).await;
    set_surely(&world, LATER, CustomerTerms::default()).await;
    sleep(Micros::seconds(3)).await;
    region.check(SERVED, LATER, Tokens::whole(1)).await;
    world.enter(Phase::Quiet);
    callers.await.ok()?;
    sleep(Micros::seconds(5)).await;
    let bills = lock(&bills);
    world.bills.fetch_add(bills.len() as u64, Ordering::Relaxed);
    let failure = world.bound.with_pool(|pool| check(pool, &bills, accident));
    let violation =
        |message| Violation { at: world.time.now(), message: format!("after {accident:?}, {message}") };
    world.violation().or(failure.map(violation))
}

async fn call(world: Arc<World>, region: Arc<Region>, bills: Arc<Mutex<Bills>>) {
    while world.phase() == Phase::Faults {
        sleep(world.rng.time(Micros::millis(5), Micros::millis(120))).await;
        let (now, policy) = (world.time.now(), world.rng.pick(&[SERVED, STRICT]));
        let name = if world.rng.percent(50) { "steady".into() } else { format!("c{}", now.0 / NAME_LASTS.0) };
        let is_served = region.is_up() || region.replicas.iter().any(|replica| replica.daemon().is_some());
        let verdict = region.check(policy, &name, Tokens::whole(1)).await;
        let (mut bills, wall) = (lock(&bills), region.machine.clocks().wall.at(now));
        let bill = bills.entry((policy, name)).or_default();
        bill.times = Some((bill.times.map_or(wall, |(first, _)| first), wall));
        match verdict {
            Some(verdict) if verdict.allowed => bill.admitted += 1,
            Some(verdict) if verdict.status() != Status::Unavailable => {}
            _ => bill.in_doubt += i64::from(is_served),
        }
    }
}

async fn happen(world: &World, region: &Arc<Region>, accident: Accident) {
    let pause = |most| sleep(world.rng.time(Micros::millis(100), Micros::seconds(most)));
    match accident {
        Accident::Reboot | Accident::RebootOnCopy => {
            for replica in &region.replicas {
                replica.stop().await;
            }
            region.drain(&world.consensus).await;
            region.store.lose_data();
            if accident == Accident::RebootOnCopy {
                *lock(&region.stop_note) = Arc::default();
            }
        }
        Accident::MemberKilled => region.crash(&world.consensus),
        Accident::DataLoss => region.store.lose_data(),
        Accident::Crash => {
            region.shut_down(&world.consensus);
            region.store.lose_data();
        }
        Accident::LossBehindMember => {
            region.drain(&world.consensus).await;
            pause(30).await;
            region.shut_down(&world.consensus);
            region.store.lose_data();
        }
        Accident::ReplicaCutOff | Accident::ReplicaKilled => {
            let replica = &region.replicas[0];
            replica.route.set_cut(true);
            pause(45).await;
            if accident == Accident::ReplicaKilled {
                replica.crash();
            }
            replica.route.heal();
            if accident == Accident::ReplicaKilled && world.rng.percent(50) {
                sleep(SETTLED_AFTER).await;
                world.consensus.propose_in_background(region.number, vec![Op::EndGaps(region.name.clone())]);
                return;
            }
        }
    }
    pause(20).await;
    region.start(&world.consensus);
    region.start_others(&world.consensus);
}

fn check(pool: &Pool, bills: &Bills, accident: Accident) -> Option<String> {
    let now = pool.cluster().time(pool.raft_time()).unwrap_or_default();
    let is_marked = |row: &UsageRow<'_>| pool.usage_gaps().marking(row, (None, None), now).next().is_some();
    let rows = |name: &str| pool.usage().rows(Some(CustomerId::of(name)), None);
    if rows(LATER).any(|row| is_marked(&row)) {
        return Some("G4: a later customer is marked".into());
    }
    bills.iter().find_map(|((policy, name), &Bill { admitted, in_doubt, times })| {
        let own = Vec::from_iter(rows(name).filter(|row| &*row.period.policy == *policy));
        let (used, (first, last)) = (own.iter().map(|row| row.used).sum::<i64>(), times?);
        let has_gap = pool.usage_gaps().all().any(|gap| {
            gap.policies.contains(policy)
                && gap.start <= last
                && gap.end().is_none_or(|end| first <= end + TIME_ERROR)
        });
        // A name may have a row in one hour, and have lost all of the other.
        let lacks_row = own.is_empty()
            || own.len() == 1 && own[0].period.window.start > first
            || own.len() == 1 && own[0].period.window.end <= last;
        let has_mark = own.iter().any(is_marked);
        let problem = match () {
            () if used > admitted + in_doubt => "G1: is billed twice",
            () if used < admitted && !(has_gap && (has_mark || lacks_row)) => "G2: is short without a mark",
            () if (used < admitted || has_mark) && !accident.may_lose(policy) => "G3: is short or marked",
            () => return None,
        };
        Some(format!("{name} of {policy} {problem}: {used} used, {admitted} admitted, {in_doubt} in doubt"))
    })
}
