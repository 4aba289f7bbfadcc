//! Changes of customers that have a date.

use quorate_fixtures::cluster::*;
use quorate_fixtures::customers::*;
use quorate_fixtures::scheduled::{dated, plan, schedule};
use quorate_fixtures::set_backs::{clocks, set_back};
use quorate_pool::*;
use quorate_quota::customers::{CustomerId, CustomerTerms, SCHEDULED_MAX, ScheduledChange, Setting};

fn add(pool: &mut Pool, change: ScheduledChange) -> Option<Result<(), CustomerRefusal>> {
    let op = schedule(pool, "acme", change);
    at(pool, 12, [op])
}

fn terms(pool: &Pool) -> Option<CustomerTerms> {
    pool.customers().get(CustomerId::of("acme"))?.terms.clone()
}

fn history(pool: &Pool) -> Vec<CustomerHistoryEvent> {
    pool.customer_history(CustomerId::of("acme")).into_iter().map(|(change, _)| change).collect()
}

/// acme has used 70 as `pro`, and will leave that plan at this hour.
fn before_a_downgrade(hours: i64) -> Pool {
    let mut pool = shop();
    at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
    let downgrade = ScheduledChange { awaits_period_end: hours == 24, ..dated(plan(""), Some(hours), None) };
    assert_eq!(add(&mut pool, downgrade), Some(Ok(())));
    tell(&mut pool, 13, (A, 1), 70);
    pool
}

#[test]
fn a_change_is_made_once_and_not_before_its_time() {
    let mut pool = before_a_downgrade(24);
    at(&mut pool, 23, [Op::MakeDueChanges]);
    assert_eq!((terms(&pool), pool.scheduled().count()), (on("pro"), 1));
    at(&mut pool, 24, [Op::MakeDueChanges, Op::MakeDueChanges]);
    assert_eq!((terms(&pool), pool.scheduled().count()), (Some(CustomerTerms::default()), 0));
    let notes =
        Vec::from_iter(pool.customer_history(CustomerId::of("acme")).into_iter().map(|(_, note)| note));
    assert_eq!((notes.len(), notes[0].at, &*notes[0].by), (3, hour(24), "ada"));
    assert_eq!(notes[0].reason, "as scheduled: ticket-81");
    assert!(Entry { stamp: Stamp::default(), ops: vec![Op::MakeDueChanges] }.is_irrevocable());
}

#[test]
fn even_a_late_change_has_the_effects_of_one_by_hand_at_its_time() {
    for (due, made, row) in
        [(20, 20, (None, 1_000)), (20, 25, (None, 1_000)), (24, 25, (Some("pro"), 100_000))]
    {
        let mut pool = before_a_downgrade(due);
        let mut by_hand = pool.clone();
        at(&mut pool, made, [Op::MakeDueChanges]);
        at(&mut by_hand, due, [change([("acme", None, Some(CustomerTerms::default()))])]);
        let effects = |pool: &Pool| {
            let event = pool.customer_events().next().unwrap().change.clone();
            (first_row(pool), quota(pool, 1), pool.customer_reductions(), event)
        };
        assert_eq!(effects(&pool), effects(&by_hand), "due at {due}, made at {made}");
        assert_eq!(first_row(&pool), (row.0.map(String::from), row.1));
    }
}

#[test]
fn a_new_leader_waits_for_the_clocks_and_a_backup_has_the_change() {
    let mut pool = before_a_downgrade(20);
    at(&mut pool, 21, []);
    let stamp = Stamp { term: 2, raft_time: pool.raft_time() };
    pool.apply(2, &Entry { stamp, ops: vec![Op::MakeDueChanges] });
    assert_eq!(terms(&pool), on("pro"));
    let backup: Pool = postcard::from_bytes(&postcard::to_stdvec(&pool).unwrap()).unwrap();
    assert_eq!(backup, pool);
    let mut pool = backup.restored(&quorate_fixtures::support::regions(3), &[], AssumeSpent::All).unwrap();
    at(&mut pool, 22, [Op::MakeDueChanges]);
    assert_eq!(terms(&pool), Some(CustomerTerms::default()));
}

#[test]
fn a_change_by_hand_cancels_only_what_is_scheduled_for_its_fields() {
    let mut pool = shop();
    add(&mut pool, dated(plan("pro"), None, Some(20)));
    add(&mut pool, dated(Setting::Suspended(true), Some(22), None));
    let stale = schedule(&pool, "acme", dated(plan("pro"), Some(30), None));
    at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
    assert_eq!(pool.scheduled().count(), 2);
    at(&mut pool, 12, [change([("acme", None, Some(CustomerTerms::default()))])]);
    let CustomerHistoryEvent::Made(CustomerEventKind::Cancelled(lost)) = &history(&pool)[0] else { panic!() };
    assert_eq!((&lost.settings[..], pool.scheduled().count()), (&[plan("pro")][..], 1));
    assert_eq!(at(&mut pool, 12, [stale]), Some(Err(CustomerRefusal::Conflict)));
}

#[test]
fn two_proposals_for_the_same_scheduled_changes_do_not_overwrite_each_other() {
    let mut pool = before_a_downgrade(24);
    let ops = [30, 40].map(|hours| schedule(&pool, "acme", dated(plan("pro"), Some(hours), None)));
    assert_eq!(ops.map(|op| at(&mut pool, 13, [op]).unwrap()), [Ok(()), Err(CustomerRefusal::Conflict)]);
}

#[test]
fn a_removal_or_an_erasure_leaves_nothing_to_come() {
    let (customer, note) = (CustomerId::of("acme"), ChangeNote::default());
    let erase = Erase { customer, keys: vec!["c".into()], other_rows: vec![], credits: vec![], note };
    for (op, has_traces) in [(change([("acme", None, None)]), true), (Op::Erase(Box::new(erase)), false)] {
        let mut pool = before_a_downgrade(24);
        add(&mut pool, dated(plan("pro"), Some(30), None));
        // The jump is in doubt, so the pool also remembers the customer as it was.
        apply(&mut pool, 1, [clocks(25, 0), vec![Op::MakeDueChanges]].concat());
        at(&mut pool, 25, [op]);
        at(&mut pool, 31, [Op::MakeDueChanges]);
        assert_eq!((terms(&pool), pool.scheduled().count()), (None, 0));
        let bytes = postcard::to_stdvec(&pool).unwrap();
        let has = |text: &str| bytes.windows(text.len()).any(|part| part == text.as_bytes());
        assert_eq!(["acme", "ticket-81"].map(has), [has_traces; 2]);
    }
}

#[test]
fn a_plan_stays_while_a_customer_is_to_get_it_or_to_get_it_back() {
    let mut coming = shop();
    add(&mut coming, dated(plan("pro"), Some(20), None));
    let mut returning = shop();
    at(&mut returning, 12, [change([("acme", None, on("pro"))])]);
    add(&mut returning, dated(plan(""), None, Some(20)));
    for mut pool in [coming, returning] {
        assert_eq!(apply(&mut pool, 1, set(vec![sold("")])).policies, Some(PolicyOutcome::Refused));
        assert_eq!(add(&mut pool, dated(plan("gone"), Some(30), None)), Some(Err(CustomerRefusal::Invalid)));
    }
}

#[test]
fn a_customer_has_only_so_many() {
    let mut pool = shop();
    let added = (20..).map_while(|hours| add(&mut pool, dated(plan("pro"), Some(hours), None))?.ok());
    assert_eq!(added.take(100).count(), SCHEDULED_MAX);
}

#[test]
fn a_restart_ends_the_period_that_a_change_waits_for() {
    for (due, after) in [(24, None), (23, Some("pro"))] {
        let mut pool = before_a_downgrade(due);
        at(&mut pool, 14, [restart("sub-81"), Op::MakeDueChanges]);
        assert_eq!(terms(&pool).unwrap().plan.as_deref(), after);
        assert_eq!(first_row(&pool), (Some("pro".into()), 100_000));
    }
}

#[test]
fn a_set_back_undoes_what_a_wrong_clock_has_brought_on() {
    let mut pool = before_a_downgrade(24);
    apply(&mut pool, 1, [clocks(13 + 240, 0), vec![Op::MakeDueChanges]].concat());
    assert_eq!(terms(&pool), Some(CustomerTerms::default()));
    apply(&mut pool, 1, set_back(240, 0));
    assert_eq!((terms(&pool), pool.scheduled().count()), (on("pro"), 1));
    apply(&mut pool, 1, [clocks(24, 1), vec![Op::MakeDueChanges]].concat());
    assert_eq!(terms(&pool), Some(CustomerTerms::default()));
}

#[test]
fn many_changes_of_one_moment_take_several_operations() {
    let mut pool = shop();
    for number in 0..2_500 {
        let op = schedule(&pool, &format!("c{number}"), dated(plan("pro"), Some(20), None));
        apply(&mut pool, 1, vec![op]);
    }
    let left = [(); 2].map(|()| (at(&mut pool, 20, [Op::MakeDueChanges]), pool.scheduled().count()).1);
    assert_eq!(left, [500, 0]);
    assert_eq!(Vec::from_iter(pool.customer_events().take(2).map(|event| event.count)), [500, 2_000]);
}
