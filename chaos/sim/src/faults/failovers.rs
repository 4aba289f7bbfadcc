//! Failovers and restarts of a store to a copy that lags, and what else happens around them.
//!
//! All checks keep their bounds, and count a call when it first runs. They leave out a charge whose answer is
//! lost while a copy lags, since it admits nobody and the copy lacks it.

use super::inject::{crash, slow_store, stop_store};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::region::Region;
use crate::replica::Replica;
use crate::store::copy::LaggingCopy;
use crate::store::route::Route;
use crate::store::server::StoreServer;
use crate::world::{Effect, World};
use quorate_quota::amount::Micros;
use quorate_store::resend::REPLICA_REMOVED_AFTER;
use std::sync::Arc;

/// The longest lags, in milliseconds. The last exceeds what a daemon remembers.
const LAGS: [i64; 8] = [0, 50, 500, 500, 3_000, 3_000, 20_000, 80_000];
/// A recovery waits for a replica that stays with the old primary for this long.
const BRIEFLY: Micros = Micros::seconds(4);
/// Most recoveries are open at some time within this long after a failover.
const DURING_RECOVERY: Micros = Micros::millis(900);

/// What happens beside a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Twist {
    None,
    /// A replica is struck off before the copy stops following, and admitted again after that.
    ReplicaJoins,
    /// A replica returns to the old primary after the recovery.
    ReplicaGoesBack,
    /// The same copy, or a later one, is promoted during the recovery.
    SecondFailover,
    /// The same copy is promoted again after the recovery, like a dump from which Redis starts twice.
    SameCopyAgain,
    /// A replica stays with the old primary for longer than a recovery waits.
    ReplicaStaysAway,
    ReplicaDies,
    ReplicaStops,
    MemberDies,
    MemberRestarts,
    /// A replica stops, and then the member restarts.
    Deploy,
    /// The old primary becomes the primary again, perhaps for a member that has just started.
    FailBack,
}

impl Twist {
    /// No data is lost with these, if the daemons remember enough.
    pub const HARMLESS: [Self; 8] = {
        use Twist::*;
        [
            None,
            ReplicaJoins,
            ReplicaGoesBack,
            SecondFailover,
            SameCopyAgain,
            ReplicaStops,
            MemberRestarts,
            Deploy,
        ]
    };
    const HARMFUL: [Self; 4] = [Self::ReplicaStaysAway, Self::ReplicaDies, Self::MemberDies, Self::FailBack];

    /// Whether a daemon stops in order.
    pub fn has_stop(self) -> bool {
        matches!(self, Self::ReplicaStops | Self::MemberRestarts | Self::Deploy)
    }
}

/// Injects one region's failovers, one after the other, until the fault phase ends.
pub async fn inject_failovers(world: Arc<World>, index: usize) {
    let rng = &world.rng;
    let gap_max = Micros::seconds(rng.pick(&[3, 10, 30]));
    let harmful_percent = if world.keeps_data { 0 } else { rng.pick(&[0, 15, 50]) };
    while world.phase() == Phase::Faults {
        sleep(rng.time(Micros::millis(500), gap_max)).await;
        let twist =
            rng.pick(if rng.percent(harmful_percent) { &Twist::HARMFUL[..] } else { &Twist::HARMLESS });
        let lag = rng.time(Micros::ZERO, Micros::millis(rng.pick(&LAGS)));
        if rng.percent(30) {
            slow_store(&world, index, lag, Micros::millis(rng.pick(&[2, 15])), rng.pick(&[5, 30]));
        }
        fail_over(&world, index, (lag, twist), |_| ()).await;
    }
}

/// Lets a copy `lag`, promotes it, and returns once every daemon has its way to it. `on_promotion` gets the
/// old primary.
pub async fn fail_over(
    world: &Arc<World>,
    index: usize,
    (lag, twist): (Micros, Twist),
    on_promotion: impl Fn(&Arc<StoreServer>),
) {
    let (region, rng) = (&world.regions[index], &world.rng);
    let replica = region.replicas.get(rng.index(region.replicas.len()));
    if let Some(replica) = replica.filter(|_| twist == Twist::ReplicaJoins) {
        replica.route.set_cut(true);
        sleep(REPLICA_REMOVED_AFTER + Micros::seconds(1)).await;
        replica.route.set_cut(false);
    }
    let copy = LaggingCopy::of(&region.store);
    let (before, is_early) = (rng.time(Micros::ZERO, lag), rng.percent(50));
    sleep(before).await;
    if is_early {
        end_daemon(world, region, replica, twist).await;
    }
    sleep(lag - before).await;
    if world.phase() != Phase::Faults || world.keeps_data && !copy.has_session() {
        return;
    }
    let what =
        format!("r{index}'s store goes on with a copy that lags by {} ms: {twist:?}", lag.ceil_millis());
    world.record_fault(BRIEFLY, &[index], Effect::Disables, what);
    let old = copy.promote();
    on_promotion(&old);
    let has_two_primaries = region.store.can_fail_over();
    if !has_two_primaries && rng.percent(50) {
        stop_store(world, index, rng.time(Micros::ZERO, Micros::seconds(2)));
    }
    let stays = region.replicas.iter().filter(|_| has_two_primaries && rng.percent(70)).map(|replica| {
        let longest = if twist == Twist::ReplicaStaysAway { Micros::seconds(45) } else { BRIEFLY };
        strand(&replica.route, &old, rng.time(Micros::ZERO, longest))
    });
    let meanwhile = async {
        sleep(rng.time(Micros::ZERO, DURING_RECOVERY)).await;
        if twist == Twist::SecondFailover && region.store.is_in_doubt() && world.phase() == Phase::Faults {
            if rng.percent(50) {
                copy.promote()
            } else {
                LaggingCopy::of(&region.store).promote()
            };
        }
        if twist == Twist::SameCopyAgain {
            sleep(BRIEFLY + rng.time(Micros::seconds(2), BRIEFLY)).await;
            if world.phase() == Phase::Faults && (copy.has_session() || !world.keeps_data) {
                let what = format!("r{index}'s store goes back to the same copy");
                world.record_fault(BRIEFLY, &[index], Effect::Disables, what);
                on_promotion(&copy.promote());
            }
        }
        drop(copy);
        if !is_early {
            end_daemon(world, region, replica, twist).await;
        }
    };
    futures::future::join(futures::future::join_all(stays), meanwhile).await;
    if has_two_primaries && matches!(twist, Twist::ReplicaGoesBack | Twist::FailBack) {
        go_back(world, region, replica.filter(|_| twist == Twist::ReplicaGoesBack), &old, twist).await;
    }
    if world.phase() == Phase::Faults && twist == Twist::ReplicaDies {
        region.start_others(&world.consensus);
    }
}

async fn end_daemon(world: &Arc<World>, region: &Region, replica: Option<&Replica>, twist: Twist) {
    match (twist, replica) {
        _ if world.phase() != Phase::Faults => {}
        (Twist::ReplicaDies, Some(replica)) => replica.crash(),
        (Twist::MemberDies, _) => crash(world, region.number, world.rng.time(Micros::millis(10), BRIEFLY)),
        _ if twist.has_stop() => {
            if let Some(replica) = replica.filter(|_| twist != Twist::MemberRestarts) {
                replica.stop().await;
                region.start_others(&world.consensus);
            }
            if twist != Twist::ReplicaStops {
                restart(world, region.number);
            }
        }
        _ => {}
    }
}

/// Stops the member in order, and starts it a little later, so that a failover can come in between.
fn restart(world: &Arc<World>, index: usize) {
    let (world, away) = (Arc::clone(world), world.rng.time(Micros::ZERO, Micros::seconds(2)));
    world.record_fault(BRIEFLY + away, &[index], Effect::Disables, format!("r{index}'s daemon is restarted"));
    tokio::spawn(async move {
        world.regions[index].drain(&world.consensus).await;
        sleep(away).await;
        world.regions[index].start(&world.consensus);
    });
}

/// Leads the `replica` back to the `old` primary for a while, or with [`Twist::FailBack`] everybody for good.
async fn go_back(
    world: &Arc<World>,
    region: &Region,
    replica: Option<&Replica>,
    old: &Arc<StoreServer>,
    twist: Twist,
) {
    let rng = &world.rng;
    let _undoes_lost_calls = (twist == Twist::FailBack).then(|| LaggingCopy::of(&region.store));
    sleep(rng.time(Micros::ZERO, BRIEFLY)).await;
    if world.phase() != Phase::Faults {
        return;
    }
    if let Some(replica) = replica {
        strand(&replica.route, old, rng.time(Micros::ZERO, BRIEFLY.percent(50))).await;
    } else if twist == Twist::FailBack {
        if rng.percent(50) {
            crash(world, region.number, Micros::millis(10));
        }
        let what = format!("{}'s old primary takes over again", region.name);
        world.record_fault(BRIEFLY, &[region.number], Effect::Disables, what);
        LaggingCopy::fail_back(&region.store, old);
    }
}

async fn strand(route: &Route, old: &Arc<StoreServer>, time: Micros) {
    if !route.is_stranded() {
        route.strand(Some(Arc::clone(old)));
        sleep(time).await;
        route.strand(None);
    }
}
