//! The policy history.

use quorate_fixtures::cluster::*;
use quorate_pool::*;
use quorate_quota::policy::Policy;
use std::sync::Arc;

fn named(name: usize, amount: u64) -> Policy {
    Policy { name: format!("p{name}").into(), ..limit(amount, 100, 10) }
}

fn change(pool: &mut Pool, expected: Option<u64>, policies: Vec<Policy>) -> Option<PolicyOutcome> {
    let note = ChangeNote { reason: "€".repeat(400), ..ChangeNote::default() };
    let change = Op::ChangePolicies(SetPolicies { expected, policies }, Box::new(note));
    let version = pool.version() + 1;
    apply(pool, 100_000, vec![change, ack(A, version), ack(B, version)]).policies
}

fn rebuilt(pool: &Pool, version: u64) -> Option<Vec<Policy>> {
    let in_force = pool.policies().map(|view| Arc::clone(view.policy)).collect();
    Some(pool.trail().policies_at(version, in_force)?.into_iter().map(Arc::unwrap_or_clone).collect())
}

#[test]
fn every_kept_version_is_rebuilt_in_its_order() {
    let mut policies: Vec<Policy> = (0..6).map(|name| named(name, 1)).collect();
    let mut pool = cluster(policies.clone());
    let mut versions = vec![policies.clone()];
    for step in 0..130 {
        let at = step * 7 % policies.len();
        match step % 4 {
            0 => policies.insert(at, named(step + 10, 1)),
            1 => policies[at].shadow ^= true,
            2 => policies.rotate_left(at),
            _ => drop(policies.remove(at)),
        }
        change(&mut pool, None, policies.clone());
        versions.push(policies.clone());
    }
    assert_eq!(change(&mut pool, Some(3), vec![]), Some(PolicyOutcome::Conflict(131)));
    assert_eq!(
        (pool.trail().changes().count(), pool.trail().oldest_version()),
        (POLICY_CHANGES_KEPT, Some(31))
    );
    assert_eq!(pool.trail().changes().next().unwrap().note.reason.len(), 510);
    // A membership change and a restore add versions, and keep the history.
    apply(&mut pool, 1, vec![Op::AddRegion(AddRegion { name: "new".into(), previous: 0 })]);
    let pool = pool.restored(&["new".into()], &[], AssumeSpent::All).unwrap();
    for (policies, version) in versions.into_iter().zip(1..) {
        assert_eq!(rebuilt(&pool, version), (version >= 31).then_some(policies), "{version}");
    }
}

#[test]
fn the_history_is_bounded_in_bytes() {
    let large = |amount| vec![Policy { domain: "d".repeat(1_000_000).into(), ..named(0, amount) }];
    let mut pool = cluster(large(1));
    for amount in 2..=20 {
        change(&mut pool, None, large(amount));
    }
    assert_eq!(pool.trail().changes().count(), 8);
    assert_eq!((rebuilt(&pool, 11), rebuilt(&pool, 12)), (None, Some(large(12))));
}

#[test]
fn the_history_starts_when_all_members_support_it() {
    let mut pool = cluster(vec![named(0, 1)]);
    apply(&mut pool, 1, set(vec![named(0, 2)]));
    assert_eq!(pool.trail(), &AuditTrail::default(), "older members must be able to read the snapshot");
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
    apply(&mut pool, 1, set(vec![]));
    assert_eq!((rebuilt(&pool, 1), rebuilt(&pool, 2)), (None, Some(vec![named(0, 2)])));
}
