//! The faults of regions that have several daemons.

use super::inject::{change_policies, crash, degrade_links, partition, restart};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::profile::FaultProfile;
use crate::standby::Standby;
use crate::store::route::Route;
use crate::world::{Effect, World};
use quorate_quota::amount::Micros;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Clone, Copy)]
enum Fault {
    ReplicaCrashes,
    ReplicaPauses,
    ReplicaLosesStore,
    OldEdition,
    MemberCrashes,
    MemberRestarts,
    MemberPauses,
    MemberLosesStore,
    UnseenLoss,
    Failover,
    ApprovedTakeover,
    StandbyFails,
}

impl Fault {
    fn of(profile: FaultProfile) -> &'static [Self] {
        use Fault::*;
        match profile {
            FaultProfile::TwoPrimaries => &[Failover, Failover, Failover, MemberCrashes, ApprovedTakeover],
            FaultProfile::Takeovers => {
                &[MemberCrashes, MemberRestarts, MemberPauses, MemberLosesStore, UnseenLoss, StandbyFails]
            }
            FaultProfile::RacingChanges => &[OldEdition, MemberLosesStore, MemberPauses, MemberCrashes],
            _ => &[
                ReplicaCrashes,
                ReplicaPauses,
                ReplicaLosesStore,
                OldEdition,
                MemberCrashes,
                MemberRestarts,
                MemberPauses,
                MemberLosesStore,
                UnseenLoss,
                Failover,
                ApprovedTakeover,
                StandbyFails,
            ],
        }
    }
}

/// Injects these faults on top of the general ones, until the fault phase ends.
pub async fn inject_replica_faults(world: Arc<World>) {
    let gap_max = Micros::seconds(world.rng.pick(&[6, 15, 25]));
    loop {
        sleep(world.rng.time(Micros::millis(200), gap_max)).await;
        if world.phase() != Phase::Faults {
            return;
        }
        // The first region has the standby.
        let index = if world.rng.percent(50) { 0 } else { world.rng.index(world.regions.len()) };
        tokio::spawn(inject_one(Arc::clone(&world), index));
    }
}

async fn inject_one(world: Arc<World>, index: usize) {
    let (region, rng) = (&world.regions[index], &world.rng);
    let replica = &region.replicas[rng.index(region.replicas.len())];
    let time = rng.time(Micros::millis(200), Micros::seconds(rng.pick(&[4, 15, 15, 60])));
    let record =
        |what: &str| world.record_fault(time, &[index], Effect::Disables, format!("r{index}: {what}"));
    match (rng.pick(Fault::of(world.profile)), &region.standby) {
        (Fault::ReplicaCrashes, _) => {
            record("a replica crashes");
            replica.crash();
            sleep(time).await;
            region.start_others(&world.consensus);
        }
        (Fault::ReplicaPauses, _) => {
            record("a replica is paused");
            replica.machine.pause(time);
        }
        (Fault::OldEdition, _) => {
            record("a replica keeps its old terms");
            replica.control_thread.pause(time);
            change_policies(&world, index);
        }
        (Fault::ReplicaLosesStore, _) => {
            record("a replica loses the store");
            cut(&replica.route, time).await;
        }
        (Fault::MemberLosesStore, _) => {
            record("the member loses the store");
            if world.profile != FaultProfile::Takeovers {
                change_policies(&world, index);
            }
            cut(&region.route, time).await;
        }
        (Fault::UnseenLoss, _) => {
            record("the store loses its data at the end of the member's absence");
            cut(&region.route, time).await;
            if world.phase() == Phase::Faults {
                region.store.lose_data();
            }
        }
        (Fault::MemberPauses, _) => {
            record("the member is paused");
            region.machine.pause(time);
        }
        (Fault::Failover, _) if region.store.can_fail_over() => fail_over(&world, index).await,
        (Fault::ApprovedTakeover, Some(standby)) => {
            crash(&world, index, time);
            record("an operator approves a takeover");
            standby.is_approved.store(true, Ordering::Relaxed);
            change_policies(&world, rng.index(world.regions.len()));
        }
        (Fault::StandbyFails, Some(standby)) => match rng.int(0, 3) {
            0 => {
                record("the standby crashes");
                standby.crash(&world.consensus);
                sleep(time).await;
                region.start_others(&world.consensus);
            }
            1 => {
                record("the standby is paused");
                standby.machine.pause(time);
            }
            2 => {
                record("the standby loses the store");
                cut(&standby.route, time).await;
            }
            _ => {
                let links = world.links_of(standby.number);
                degrade_links(&world, &links, time, "the standby is cut off", |link| link.down = true);
            }
        },
        (Fault::MemberRestarts, _) => restart(&world, index),
        // The leases outlast such a restart.
        _ => crash(&world, index, rng.time(Micros::millis(10), Micros::seconds(2))),
    }
}

async fn cut(route: &Route, time: Micros) {
    route.set_cut(true);
    sleep(time).await;
    route.set_cut(false);
}

/// Moves the member to a new primary. One replica stays with the old one, and so does a standby that no
/// operator has vouched for.
async fn fail_over(world: &Arc<World>, index: usize) {
    let region = &world.regions[index];
    let time = world.rng.time(Micros::seconds(5), Micros::seconds(100));
    world.record_fault(time, &[index], Effect::Disables, format!("r{index}'s store has two primaries"));
    match (world.rng.int(0, 4), &region.standby) {
        // The log does not learn of the new primary.
        (0, _) => partition(world, &[index], false, time),
        // The standby takes over while the member is cut off, and then they change places.
        (1 | 2, Some(standby)) => {
            let (world, standby, first) = (Arc::clone(world), standby.number, time.percent(15));
            let member = world.links_of(region.number);
            degrade_links(&world, &member, first, "the member is cut off", |link| link.down = true);
            tokio::spawn(async move {
                sleep(first).await;
                let (links, rest) = (world.links_of(standby), time - first);
                if world.phase() == Phase::Faults {
                    degrade_links(&world, &links, rest, "the standby is cut off", |link| link.down = true);
                }
            });
        }
        _ => {}
    }
    let old = region.store.fail_over();
    let stays = |standby: &&Arc<Standby>| {
        !standby.is_in_charge.load(Ordering::Relaxed) || standby.is_on_offer.load(Ordering::Relaxed)
    };
    let mut routes: Vec<_> = region.standby.iter().filter(stays).map(|standby| &standby.route).collect();
    routes.push(&region.replicas[world.rng.index(region.replicas.len())].route);
    routes.retain(|route| !route.is_stranded());
    routes.iter().for_each(|route| route.strand(Some(Arc::clone(&old))));
    sleep(time).await;
    routes.iter().for_each(|route| route.strand(None));
}
