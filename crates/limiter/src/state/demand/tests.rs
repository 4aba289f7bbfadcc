//! Tests of the demand table.

use super::*;

#[test]
fn a_flagged_bucket_is_queued_once() {
    let table = DemandTable::new(1);
    let demand = table.get_or_insert(1, BucketId([7; 16]), None, Tokens::ZERO).expect("the table has space");
    table.flag(&demand);
    table.flag(&demand);
    assert_eq!(table.take_flagged().len(), 1);
    demand.set_request_state(RequestState::Idle);
    table.flag(&demand);
    assert_eq!(table.take_flagged().len(), 1);
}

#[test]
fn an_entry_in_use_is_not_removed() {
    let table = DemandTable::new(1);
    let bucket = BucketId([7; 16]);
    let demand = table.get_or_insert(1, bucket, None, Tokens::ZERO).expect("the table has space");
    let other = table.get(1, &bucket).expect("present");
    assert!(!table.remove_unused(&bucket));
    drop(other);
    assert!(table.remove_unused(&bucket));
    drop(demand);
    assert!(table.is_empty());
}

#[test]
fn a_recreated_policy_gets_new_entries() {
    let table = DemandTable::new(1);
    let bucket = BucketId([7; 16]);
    let old = table.get_or_insert(1, bucket, None, Tokens::ZERO).expect("the table has space");
    assert!(table.get(2, &bucket).is_none());
    let new = table.get_or_insert(2, bucket, None, Tokens::ZERO).expect("the table has space");
    assert_eq!((old.policy, new.policy, table.len()), (1, 2, 1));
    assert!(table.get(2, &bucket).is_some() && table.get(1, &bucket).is_none());
}

#[test]
fn totals_count_final_outcomes() {
    let table = DemandTable::new(1);
    let demand = table.get_or_insert(1, BucketId([1; 16]), None, Tokens::ZERO).expect("the table has space");
    for (cost, fits, admitted) in [(1, true, true), (2, true, false), (4, false, false), (-8, true, true)] {
        demand.count_verdict(Tokens(cost), fits, admitted);
    }
    assert_eq!(demand.totals(), (Tokens(1), Tokens(4)));
}

#[test]
fn waiting_ends_with_its_guard() {
    let table = DemandTable::new(1);
    let demand = table.get_or_insert(1, BucketId([1; 16]), None, Tokens::ZERO).expect("the table has space");
    (0..2).for_each(|_| demand.count(Tokens(6), false, Tokens::ZERO, Micros(1)));
    let first = demand.wait(Tokens(6), Tokens(10));
    assert!(first.is_some());
    assert!(demand.wait(Tokens(6), Tokens(10)).is_none());
    let sample = demand.take_sample();
    assert_eq!((sample.queued, sample.denied), (Tokens(6), Tokens(6)), "the second request stays denied");
    drop(first);
    assert_eq!(demand.take_sample().queued, Tokens(0));
}

#[test]
fn the_largest_unfit_cost_is_known_while_requests_wait() {
    let demand = Arc::new(BucketDemand::default());
    demand.count(Tokens(9), true, Tokens::ZERO, Micros(1));
    demand.count(Tokens(2), false, Tokens::ZERO, Micros(1));
    let waiting = demand.wait(Tokens(2), Tokens::MAX);
    assert_eq!([(); 2].map(|()| demand.take_largest_denied_cost()), [Some(Tokens(2)); 2]);
    drop(waiting);
    assert_eq!([(); 2].map(|()| demand.take_largest_denied_cost()), [Some(Tokens(2)), None]);
}

#[test]
fn a_sample_shows_use_and_debt_once_as_the_smallest_amounts() {
    let demand = BucketDemand::default();
    demand.mark_used();
    for level in [0, -5, -9] {
        demand.count_charged(Tokens::ZERO, Tokens(level), Micros(1));
    }
    let expected = DemandSample { cost: Tokens(1), denied: Tokens(2), ..DemandSample::default() };
    assert_eq!([(); 2].map(|()| demand.take_sample()), [expected, DemandSample::default()]);
}

#[test]
fn a_copy_of_the_pool_s_level_ends_with_the_pool_s_size() {
    let demand = BucketDemand::default();
    let level = |size| demand.pool_copy_within(Micros::seconds(600), Tokens(size)).map(|copy| copy.level);
    assert_eq!(level(100), None);
    demand.set_pool_level(Tokens(70));
    assert_eq!([level(100), level(500), level(500)], [Some(Tokens(70)), None, None]);
    demand.set_pool_level(Tokens(470));
    assert_eq!(level(500), Some(Tokens(470)));
}
