use super::*;
use quorate_fixtures::cluster::{A, B, BUCKET, apply, limit, set};
use quorate_fixtures::kept;
use quorate_fixtures::staying::{ask, keeping, leased, live};
use quorate_pool::{Op, RemoveRegion};

fn maintenance_due(
    sweep: &mut Sweep,
    pool: &Pool,
    is_short_of_memory: bool,
) -> Vec<(BucketId, u32, MaintenanceRequest)> {
    sweep.note_version(pool, A, pool.version());
    sweep.step(pool, (A, Failovers::Harmless), is_short_of_memory, Micros::ZERO)
}

#[test]
fn a_region_acknowledges_a_reduction_only_once_its_leases_fit() {
    let (mut pool, mut sweep) = (leased(), Sweep::default());
    apply(&mut pool, 1, set(vec![limit(10, 10, 0)]));
    for _ in 0..2 {
        assert_eq!(maintenance_due(&mut sweep, &pool, false), [(BUCKET, 0, MaintenanceRequest::Renew)]);
        assert!(!sweep.have_leases_shrunk_to(2));
    }
    ask(&mut pool, keeping(10));
    assert_eq!(maintenance_due(&mut sweep, &pool, false), []);
    assert!(sweep.have_leases_shrunk_to(2));
}

#[test]
fn a_reduction_waits_for_the_leases_of_an_ended_incarnation() {
    let (mut pool, mut sweep) = (leased(), Sweep::default());
    apply(&mut pool, 1, set(vec![limit(10, 10, 0)]));
    kept::lose_data(&mut pool, Micros::seconds(11));
    for (seconds, have_leases_shrunk_to) in [(11, false), (1, true)] {
        live(&mut pool, seconds, &[A, B]);
        maintenance_due(&mut sweep, &pool, false);
        assert_eq!(sweep.have_leases_shrunk_to(2), have_leases_shrunk_to);
    }
}

#[test]
fn an_idle_lease_is_returned_after_hours_or_when_memory_is_short() {
    let (mut pool, mut sweep) = (leased(), Sweep::default());
    assert_eq!(maintenance_due(&mut sweep, &pool, true), [], "it is young");
    live(&mut pool, 60, &[A, B]);
    assert_eq!(maintenance_due(&mut sweep, &pool, false), []);
    assert_eq!(maintenance_due(&mut sweep, &pool, true), [(BUCKET, 0, MaintenanceRequest::Return)]);
    live(&mut pool, IDLE_LEASE_MAX.ceil_seconds(), &[A, B]);
    assert_eq!(maintenance_due(&mut sweep, &pool, false), [(BUCKET, 0, MaintenanceRequest::Return)]);
}

#[test]
fn a_reduction_covers_the_kept_part_of_an_ended_incarnation() {
    let (mut pool, mut sweep) = (kept::holding(100), Sweep::default());
    live(&mut pool, 20, &[B]);
    apply(&mut pool, 1, set(vec![kept::keeps(10)]));
    live(&mut pool, 1, &[A, B]);
    assert_eq!(maintenance_due(&mut sweep, &pool, false), [(BUCKET, 0, MaintenanceRequest::Renew)]);
    assert!(!sweep.have_leases_shrunk_to(2));
    kept::ask(&mut pool, keeping(10));
    assert_eq!(maintenance_due(&mut sweep, &pool, false), []);
    assert_eq!(pool.record(BUCKET, A).unwrap().kept.burst.floor(), 5);
}

#[test]
fn a_region_that_leaves_gives_up_its_kept_parts_first() {
    let (mut pool, mut sweep) = (kept::holding(100), Sweep::default());
    let node = pool.members().next().unwrap().node;
    apply(&mut pool, 1, vec![Op::RemoveRegion(RemoveRegion { region: A, node, presume_dead: false })]);
    assert_eq!(maintenance_due(&mut sweep, &pool, false), [(BUCKET, 0, MaintenanceRequest::Renew)]);
    assert!(!sweep.have_leases_shrunk_to(2));
    kept::ask(&mut pool, keeping(100));
    maintenance_due(&mut sweep, &pool, false);
    assert!(sweep.have_leases_shrunk_to(2) && !pool.record(BUCKET, A).unwrap().kept.is_any());
}
