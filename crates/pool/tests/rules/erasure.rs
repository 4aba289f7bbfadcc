//! What the pool has of a customer after its erasure.

use quorate_fixtures::books::{self, CREDIT, QUOTA, bucket_of};
use quorate_fixtures::cluster::*;
use quorate_fixtures::gaps::{at, bucket, charge, hour, policies, register, report, shop};
use quorate_pool::*;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::usage::Values;

fn erase(name: &str) -> Op {
    let (customer, note) = (CustomerId::of(name), ChangeNote::default());
    Op::Erase(Box::new(Erase { customer, keys: vec!["c".into()], other_rows: vec![], credits: vec![], note }))
}

fn confirm(pool: &mut Pool, number: u64) {
    let report = UsageReport { periods: Vec::new(), ..*report(pool, 12, "") };
    let confirm = ConfirmErasures { region: A, epoch: report.epoch, seq: report.seq, number };
    at(
        pool,
        12,
        vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store), Op::ConfirmErasures(confirm)],
    );
}

fn has(pool: &Pool, text: &str) -> bool {
    postcard::to_stdvec(pool).unwrap().windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

fn rows(pool: &Pool, name: &str) -> Vec<i64> {
    pool.usage().rows(Some(CustomerId::of(name)), None).map(|row| row.used).collect()
}

/// The customer has credit with a date, an advance and a reset. Another has usage too.
fn busy() -> Pool {
    let mut pool = shop(FEATURE_LEVEL);
    at(&mut pool, 12, vec![books::register(), books::top_up("invoice-7", 500, Some(hour(20)))]);
    let totals = books::totals(&pool, [900, 300], 1_000);
    at(&mut pool, 12, totals);
    let (by, reason, bucket) = ("support".to_owned(), "ticket-81".to_owned(), bucket_of(QUOTA));
    let note = ChangeNote { reason: reason.clone(), ..ChangeNote::default() };
    let note = ResetNote { policy: "strict".into(), bucket, values: "c=acme".into(), left: None, note };
    let reset = ResetBucket { policy: QUOTA, bucket, by, reason };
    let set = SetBucket { reset, start: Some(hour(0)), left: Some(Tokens(50)), spent: Vec::new() };
    at(&mut pool, 12, vec![Op::SetBucket(set), Op::NoteReset(Box::new(note))]);
    register(&mut pool, 12, "other");
    charge(&mut pool, 12, "other");
    pool
}

#[test]
fn a_snapshot_has_neither_the_name_nor_the_notes_and_other_customers_stay() {
    let mut pool = busy();
    let traces = |pool: &Pool| ["acme", "invoice-7", "ticket-81"].map(|text| has(pool, text));
    let (others, history) = (rows(&pool, "other"), pool.customer_history(CustomerId::of("other")).len());
    assert_eq!(traces(&pool), [true; 3]);
    at(&mut pool, 12, vec![erase("acme")]);
    assert_eq!(traces(&pool), [false; 3]);
    assert_eq!((pool.usage().size(), rows(&pool, "other")), (others.len(), others));
    assert_eq!(pool.customer_history(CustomerId::of("other")).len(), history);
    assert_eq!(postcard::from_bytes::<Pool>(&postcard::to_stdvec(&pool).unwrap()).unwrap(), pool);
}

#[test]
fn a_region_brings_the_name_back_only_after_it_has_confirmed_the_erasure() {
    let mut pool = busy();
    at(&mut pool, 12, vec![erase("acme")]);
    let first = pool.erasures().last();
    let late = books::totals(&pool, [950, 350], 1_000);
    at(&mut pool, 12, late);
    assert!(!has(&pool, "acme"));

    at(&mut pool, 12, vec![erase("other")]);
    confirm(&mut pool, first);
    ["acme", "other"].into_iter().for_each(|name| charge(&mut pool, 12, name));
    assert_eq!((rows(&pool, "acme"), rows(&pool, "other")), (vec![1; 3], vec![]));
    assert!(pool.erasures().awaits(A));
    let last = pool.erasures().last();
    confirm(&mut pool, last);
    assert!(!pool.erasures().awaits(A) && pool.erasures().awaits(B));
}

#[test]
fn the_books_of_a_name_that_returns_balance_without_its_former_money() {
    let mut pool = busy();
    let difference = |pool: &Pool, id| pool.statement(id, bucket_of(id)).unwrap().difference;
    let before = [QUOTA, CREDIT].map(|id| difference(&pool, id));
    at(&mut pool, 12, vec![erase("acme")]);
    let last = pool.erasures().last();
    confirm(&mut pool, last);
    at(&mut pool, 12, vec![books::register()]);
    charge(&mut pool, 12, "acme");
    assert_eq!([QUOTA, CREDIT].map(|id| difference(&pool, id)), before);
    // The store's bucket lacks what its count no longer has.
    assert_eq!(pool.stated_drift(bucket_of(QUOTA), A), Tokens(900));
    let credit = pool.statement(CREDIT, bucket_of(CREDIT)).unwrap();
    assert_eq!((credit.limit, pool.corrected(bucket_of(QUOTA))), (Tokens::ZERO, 0));
    assert_eq!(pool.dated_credit(bucket(&policies()[2], "acme", 12)), None);
    assert_eq!(pool.customer_history(CustomerId::of("acme")).len(), 1);
}

#[test]
fn a_name_is_recognized_only_whole_and_under_a_key_of_customers() {
    let erasure = Erasure { customer: CustomerId::of("Acme, Inc."), keys: vec!["c".into()], at: hour(0) };
    let (names, bucket) = (ErasedNames::from_iter([&erasure]), BucketId::default());
    for (text, is_erased) in [
        ("c=Acme, Inc.", true),
        ("model=a, c=Acme, Inc., key=1", true),
        ("c=Acme, Inc. 2", false),
        ("abc=Acme, Inc.", false),
    ] {
        assert_eq!(names.matches_values_text(bucket, text), is_erased, "{text}");
    }
    let under = |key| names.matches_bucket_values(bucket, &Values::of([(key, "Acme, Inc.")].into_iter()));
    assert_eq!([under("c"), under("model")], [true, false]);
}
