//! Each customer's own history.

use quorate_fixtures::cluster::*;
use quorate_fixtures::customers::*;
use quorate_pool::*;
use quorate_quota::customers::{CustomerId, CustomerTerms};

fn history(pool: &Pool, name: &str) -> Vec<CustomerHistoryEvent> {
    pool.customer_history(CustomerId::of(name)).into_iter().map(|(change, _)| change).collect()
}

#[test]
fn each_customer_of_a_batch_has_an_entry_that_other_customers_do_not_push_out() {
    let mut pool = shop();
    at(&mut pool, 12, [change([("first", None, on("pro")), ("second", None, on("pro"))])]);
    for number in 0..1_100 {
        at(&mut pool, 12, [top_up(&number.to_string(), 1)]);
    }
    let registered = [CustomerHistoryEvent::Made(CustomerEventKind::Set(on("pro").unwrap()))];
    assert_eq!([history(&pool, "first"), history(&pool, "second")], [registered.clone(), registered]);
    assert_eq!(history(&pool, "acme").len(), HISTORY_MAX);
}

#[test]
fn a_repeat_says_so_and_has_one_entry_however_often_it_comes() {
    for (level, says_so, entries) in [(FEATURE_LEVEL, true, 2), (LEVEL_USAGE_RECONCILIATION, false, 1)] {
        let mut pool = shop_at(level);
        let mut is_repeat = || {
            let outcome = apply(&mut pool, 1, vec![top_up("invoice-7", 5)]).policies;
            matches!(outcome, Some(PolicyOutcome::Repeated(_)))
        };
        assert_eq!([is_repeat(), is_repeat(), is_repeat()], [false, says_so, says_so]);
        assert_eq!(history(&pool, "acme").len(), entries);
    }
}

#[test]
fn a_history_begins_with_what_the_audit_trail_had_before_the_upgrade() {
    let mut pool = shop_at(LEVEL_USAGE_RECONCILIATION);
    at(&mut pool, 12, [top_up("before", 5)]);
    let before = history(&pool, "acme");
    at(&mut pool, 12, [Op::RaiseFeatureLevel(FEATURE_LEVEL), top_up("after", 5)]);
    assert_eq!((before.len(), &history(&pool, "acme")[1..]), (1, &before[..]));
}

#[test]
fn an_anchor_is_known_to_come_from_a_restart_until_another_is_set() {
    let (mut pool, id) = (shop(), CustomerId::of("acme"));
    let anchored = |hours| Some(CustomerTerms { anchor: Some(hour(hours)), ..CustomerTerms::default() });
    at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
    at(&mut pool, 13, [restart("sub-81")]);
    let anchor = pool.customers().get(id).unwrap().anchor();
    at(&mut pool, 13, [change([("acme", None, Some(CustomerTerms { anchor, ..CustomerTerms::default() }))])]);
    for number in 0..HISTORY_MAX {
        at(&mut pool, 13, [top_up(&number.to_string(), 1)]);
    }
    assert!(anchor.is_some() && pool.anchor_of_restart(id) == anchor);
    at(&mut pool, 13, [change([("acme", None, anchored(5))])]);
    assert_eq!(pool.anchor_of_restart(id), None);
}
