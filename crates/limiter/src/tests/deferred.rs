//! `allow_and_count`.

use crate::Decide as _;
use crate::calls::{Call, CallError, IdConflict};
use crate::catch_up::{self, BacklogFile, Delivery};
use crate::cluster_time::Anchor;
use crate::receipt::{ActualCosts, SettleError};
use crate::state::backlog::Backlog;
use crate::state::deferred_cost::LimitRefill;
use crate::testing::{Region, policy, wall};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Mode, OnStoreFailure, Policy};
use quorate_store::ReceiptLimits;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const DAY: Micros = Micros::seconds(86_400);

/// The region has 200 of 400 tokens.
fn rate(name: &str) -> Policy {
    Policy { on_store_failure: OnStoreFailure::AllowAndCount, ..policy(name, Mode::Split, Micros::ZERO) }
}

fn quota(name: &str) -> Policy {
    let limit = Limit::of_envoy(400, Unit::Day);
    Policy { limit, keeps_usage: Some(DAY), ..rate(name) }
}

fn set_day(region: &Region, days_ahead: i64) {
    let wall = Micros((clock::wall().0 / DAY.0 + days_ahead) * DAY.0 + DAY.0 / 2);
    region.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
}

fn without_store(policies: &[Policy]) -> Region {
    let region = Region::wired(policies, wall(), |core| core.with_receipts(ReceiptLimits::new(DAY, 1)));
    set_day(&region, 1);
    region.store.down.store(true, Relaxed);
    region
}

async fn recover(region: &Region) {
    region.store.down.store(false, Relaxed);
    while catch_up::round(&region.core, &region.store).await == Delivery::Done {}
    assert_eq!(region.core.metrics().deferred_charges.get(), 0);
}

async fn left(region: &Region, key: &str) -> u64 {
    region.check(key, 0).await.limits[0].remaining
}

fn usage(region: &Region) -> Vec<i64> {
    let counts =
        region.store.memory.usage().unreported(999, quorate_store::Listing::Oldest, Micros::ZERO).counts;
    let mut totals: Vec<i64> = counts.iter().map(|count| count.total).collect();
    totals.sort_unstable();
    totals
}

#[tokio::test(start_paused = true)]
async fn a_shadow_policy_does_not_keep_a_report_from_being_deferred() {
    let tried =
        Policy { name: "tried".into(), shadow: true, on_store_failure: OnStoreFailure::Deny, ..rate("q") };
    let region = without_store(&[quota("q"), tried]);
    let verdict = region.report("q", 7).await;
    assert!(verdict.is_deferred && verdict.limits.len() == 2, "{verdict:?}");
    recover(&region).await;
    assert_eq!(usage(&region), [7]);
}

#[tokio::test(start_paused = true)]
async fn costs_count_once_even_if_their_report_is_repeated() {
    let region = without_store(&[rate("r"), quota("q")]);
    for _ in 0..5 {
        assert!(region.check_all(&["r", "q"], 10).await.allowed);
        assert_eq!(catch_up::round(&region.core, &region.store).await, Delivery::StoreAway);
    }
    assert!(region.report("q", 7).await.is_deferred);
    assert_eq!(region.core.metrics().deferred_charges.get(), 4, "a sealed and an open sum for each");
    region.store.down.store(false, Relaxed);
    region.store.late.store(true, Relaxed);
    assert_eq!(catch_up::round(&region.core, &region.store).await, Delivery::StoreAway);
    region.store.late.store(false, Relaxed);
    recover(&region).await;
    assert_eq!((left(&region, "r").await, left(&region, "q").await, usage(&region)), (150, 143, vec![57]));
}

#[tokio::test(start_paused = true)]
async fn a_refund_does_not_overtake_its_charge() {
    let region = without_store(&[quota("q")]);
    let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
    region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();
    region.check("q", -60).await;
    region.core.backlog().update(|backlog| {
        let charge = backlog.take_for_sending(1, || region.core.new_receipt()).remove(0);
        backlog.requeue(charge);
    });
    recover(&region).await;
    assert_eq!((left(&region, "q").await, usage(&region)), (160, vec![40]));
}

#[tokio::test(start_paused = true)]
async fn a_refund_follows_its_charge_into_the_backlog_when_the_store_is_back() {
    for id in [None, Some("a")] {
        let region = without_store(&[quota("q"), quota("other")]);
        let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
        region.limiter.call(&request, Call { id, ..Call::CHECK }).await.unwrap();
        region.store.down.store(false, Relaxed);
        assert!(region.check("q", -60).await.is_deferred);
        assert!(!region.check("other", -1).await.is_deferred);
        recover(&region).await;
        assert!(!region.check("q", -10).await.is_deferred);
        assert_eq!((left(&region, "q").await, usage(&region).last()), (170, Some(&30)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refund_waits_for_its_charge_in_the_backlog_of_another_daemon() {
    let [charging, mut refunding] = [(); 2].map(|()| without_store(&[quota("q")]));
    refunding.store.memory = charging.store.memory.clone();
    refunding.core.expect_replicas(true);
    charging.check("q", 100).await;
    refunding.check("q", -60).await;
    refunding.store.down.store(false, Relaxed);
    assert_eq!(catch_up::round(&refunding.core, &refunding.store).await, Delivery::Waiting);
    recover(&charging).await;
    recover(&refunding).await;
    assert_eq!((left(&charging, "q").await, usage(&charging)), (160, vec![40]));
}

#[tokio::test(start_paused = true)]
async fn each_cost_stays_in_its_window() {
    let region = without_store(&[quota("q")]);
    region.check("q", 150).await;
    set_day(&region, 2);
    region.check("q", 20).await;
    recover(&region).await;
    assert_eq!((left(&region, "q").await, usage(&region)), (180, vec![20, 150]));
}

#[tokio::test(start_paused = true)]
async fn what_another_policy_refuses_is_not_counted() {
    let region = without_store(&[quota("q"), Policy { on_store_failure: OnStoreFailure::Deny, ..rate("d") }]);
    assert!(!region.check_all(&["q", "d"], 10).await.allowed);
    let both = Request { domain: "api", subject: Subject::Attributes(&[("q", "7"), ("d", "7")]), cost: 5 };
    assert!(!region.limiter.call(&both, Call::REPORT).await.unwrap().verdict.is_deferred);
    recover(&region).await;
    assert_eq!(left(&region, "q").await, 200);
}

#[tokio::test(start_paused = true)]
async fn ids_and_settlements_work_without_the_store() {
    let region = without_store(&[quota("q")]);
    let check = async |cost| {
        let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost };
        region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await
    };
    let receipt = check(100).await.unwrap().receipt.unwrap();
    assert_eq!(check(100).await.unwrap().receipt.as_ref(), Some(&receipt));
    assert_eq!(check(99).await.unwrap_err(), CallError::Conflict(IdConflict::OtherContent));
    let settle = async |cost| {
        let settled = region.limiter.settle(&receipt, ActualCosts { cost: Some(cost), costs: &[] }).await;
        settled.map(|settlement| settlement.is_settled)
    };
    for _ in 0..2 {
        assert_eq!((settle(30).await, settle(30).await), (Ok(true), Ok(true)));
        assert_eq!(settle(31).await, Err(SettleError::OtherCosts));
        recover(&region).await;
        assert_eq!((left(&region, "q").await, usage(&region)), (170, vec![30]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_settlement_counts_although_it_reaches_the_store_before_its_estimate() {
    for actual in [30, 130] {
        let region = without_store(&[quota("q")]);
        let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
        let admitted = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();
        assert_eq!(catch_up::round(&region.core, &region.store).await, Delivery::StoreAway);
        region.store.down.store(false, Relaxed);
        let costs = ActualCosts { cost: Some(actual), costs: &[] };
        assert!(region.limiter.settle(&admitted.receipt.unwrap(), costs).await.unwrap().is_settled);
        recover(&region).await;
        assert_eq!(usage(&region), [actual]);
        assert_eq!(i64::try_from(left(&region, "q").await), Ok(200 - actual));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refund_that_credit_has_no_room_for_reaches_the_quota_whichever_call_fails() {
    for calls in 1..=3 {
        let plan =
            Policy { then: Some("credit".into()), on_store_failure: OnStoreFailure::Deny, ..quota("q") };
        let limit = Limit::Quota(Quota { quota: 400, per: Period::Never, algorithm: Algorithm::FixedWindow });
        let credit = Policy { name: "credit".into(), limit, then: None, ..plan.clone() };
        let region = without_store(&[plan, credit]);
        recover(&region).await;
        let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 250 };
        let admitted = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();
        assert_eq!(usage(&region), [50, 50, 200], "credit, its advance and the quota");
        region.check("q", -50).await;

        region.store.lasts_for.store(region.takes() + calls, Relaxed);
        let costs = ActualCosts { cost: Some(190), costs: &[] };
        assert!(region.limiter.settle(&admitted.receipt.unwrap(), costs).await.unwrap().is_settled);
        region.store.lasts_for.store(u64::MAX, Relaxed);
        recover(&region).await;
        assert_eq!((left(&region, "q").await, usage(&region)), (60, vec![0, 0, 140]), "{calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_daemon_whose_time_is_behind_a_receipt_settles_it_only_in_its_window() {
    let [ahead, behind] = [(); 2].map(|()| without_store(&[quota("q")]));
    set_day(&ahead, 2);
    let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
    let admitted = ahead.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await;
    let (receipt, actual) = (admitted.unwrap().receipt.unwrap(), ActualCosts { cost: Some(130), costs: &[] });
    recover(&behind).await;
    assert_eq!(behind.limiter.settle(&receipt, actual).await.unwrap_err(), SettleError::Unavailable);
    set_day(&behind, 2);
    assert!(behind.limiter.settle(&receipt, actual).await.unwrap().is_settled);
}

#[tokio::test(start_paused = true)]
async fn a_full_backlog_admits_and_goes_on_counting_the_buckets_that_it_has() {
    let region = without_store(&[rate("a"), rate("b")]);
    region.core.backlog().update(|backlog| *backlog = Backlog::of_size(400));
    for key in ["a", "b", "a"] {
        assert!(region.check(key, 10).await.allowed);
    }
    assert_eq!(region.core.metrics().deferred_dropped.get(), 1);
    assert!(!region.report("b", 10).await.is_deferred);
    recover(&region).await;
    assert_eq!((left(&region, "a").await, left(&region, "b").await), (180, 200));
    assert_eq!(region.core.gaps().unlogged(), None, "these policies have no usage");
}

#[tokio::test(start_paused = true)]
async fn usage_that_finds_no_room_is_a_gap() {
    let region = without_store(&[quota("q")]);
    region.core.backlog().update(|backlog| *backlog = Backlog::of_size(0));
    assert!(region.check("q", 10).await.allowed);
    assert_eq!(region.core.gaps().unlogged(), Some(1));
}

/// Runs a member's `catch_up` on this folder until it `is_over`. The daemon is then killed, or else stops.
async fn run_on(region: &Region, folder: &Path, is_killed: bool, is_over: impl Fn() -> bool) {
    let over = || async {
        while !is_over() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let file = BacklogFile::open(&region.core, folder);
    if is_killed {
        tokio::select! {
            () = over() => {}
            () = catch_up::run(&region.core, &region.store, file, std::future::pending::<()>()) => {}
        }
    } else {
        catch_up::run(&region.core, &region.store, file, over()).await;
    }
}

async fn with_backlog() -> Region {
    let region = without_store(&[rate("r"), quota("q")]);
    region.check_all(&["r", "q"], 10).await;
    let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
    let admitted = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();
    let actual = ActualCosts { cost: Some(30), costs: &[] };
    assert!(region.limiter.settle(&admitted.receipt.unwrap(), actual).await.unwrap().is_settled);
    region
}

/// Starts a daemon whose store answers, and returns its usage and whether it has found a gap.
async fn next_daemon(folder: &Path) -> (Vec<i64>, bool) {
    let region = without_store(&[rate("r"), quota("q")]);
    region.store.down.store(false, Relaxed);
    run_on(&region, folder, true, || {
        let is_emptied = std::fs::metadata(folder.join("backlog")).map_or(true, |file| file.len() == 0);
        is_emptied && !region.core.has_backlog()
    })
    .await;
    (usage(&region), region.core.gaps().unlogged().is_some())
}

#[tokio::test(start_paused = true)]
async fn the_next_daemon_charges_the_backlog_once_and_knows_whether_it_is_whole() {
    for is_killed in [false, true] {
        let (folder, region) = (tempfile::tempdir().unwrap(), with_backlog().await);
        let is_saved = || std::fs::metadata(folder.path().join("backlog")).is_ok_and(|file| file.len() > 0);
        run_on(&region, folder.path(), is_killed, is_saved).await;
        assert_eq!(next_daemon(folder.path()).await, (vec![40], is_killed));
        // Its store is another, so no receipt holds a repetition back.
        assert!(next_daemon(folder.path()).await.0.is_empty());
    }
}

/// Two daemons of one store, which is back. The first has an estimate to send, and the second its settlement.
async fn with_estimate_and_settlement() -> [Region; 2] {
    let [mut other, settling] = [(); 2].map(|()| without_store(&[quota("q")]));
    let request = Request { domain: "api", subject: Subject::Attributes(&[("q", "7")]), cost: 100 };
    let admitted = other.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();
    let actual = ActualCosts { cost: Some(30), costs: &[] };
    assert!(settling.limiter.settle(&admitted.receipt.unwrap(), actual).await.unwrap().is_settled);
    settling.store.down.store(false, Relaxed);
    other.store = settling.store.clone();
    [other, settling]
}

#[tokio::test(start_paused = true)]
async fn a_settlement_that_waits_for_its_estimate_outlasts_its_daemon() {
    let (folder, [other, killed]) = (tempfile::tempdir().unwrap(), with_estimate_and_settlement().await);
    let is_saved = || std::fs::metadata(folder.path().join("backlog")).is_ok_and(|file| file.len() > 0);
    run_on(&killed, folder.path(), true, || is_saved() || !killed.core.has_backlog()).await;
    assert!(is_saved());

    let mut next = without_store(&[quota("q")]);
    next.store = killed.store.clone();
    recover(&other).await;
    run_on(&next, folder.path(), true, || !next.core.has_backlog()).await;
    assert_eq!(usage(&next), [30]);
}

#[tokio::test(start_paused = true)]
async fn a_settlement_that_waits_is_sent_although_the_disk_takes_no_write() {
    let (folder, [other, settling]) = (tempfile::tempdir().unwrap(), with_estimate_and_settlement().await);
    let missing = folder.path().join("missing");
    let sent = run_on(&settling, &missing, true, || !settling.core.has_backlog());
    let estimate = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        recover(&other).await;
    };
    let both = tokio::time::timeout(Duration::from_secs(20), async { tokio::join!(sent, estimate) });
    both.await.expect("the backlog is stuck");
    assert_eq!(usage(&settling), [30]);
}

/// Kills a daemon between two rounds, and returns it. Its backlog on disk had this many `requests`.
async fn killed_while_sending(folder: &Path, requests: usize) -> Region {
    let first = without_store(&[quota("q")]);
    for key in (0..requests).map(|key| key.to_string()) {
        let request = Request { domain: "api", subject: Subject::Attributes(&[("q", &key)]), cost: 1 };
        first.limiter.call(&request, Call::CHECK).await.unwrap();
    }
    run_on(&first, folder, false, || true).await;
    let second = without_store(&[quota("q")]);
    second.store.down.store(false, Relaxed);
    let file = BacklogFile::open(&second.core, folder);
    let has_begun = async {
        while second.core.backlog().update(|backlog| backlog.len()) == requests {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        () = has_begun => {}
        () = catch_up::run(&second.core, &second.store, file, std::future::pending::<()>()) => {}
    }
    second
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_was_being_sent_counts_once_or_is_dropped_with_a_gap() {
    for keeps_data in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let killed = killed_while_sending(folder.path(), 90).await;
        assert_eq!(usage(&killed).len(), 64, "one round has been sent");
        let mut next = without_store(&[quota("q")]);
        next.store.down.store(false, Relaxed);
        if keeps_data {
            next.store = killed.store.clone();
        }
        run_on(&next, folder.path(), true, || !next.core.has_backlog()).await;
        assert_eq!(usage(&next), vec![1; if keeps_data { 90 } else { 0 }]);
        assert!(next.core.gaps().unlogged().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_takes_no_write_does_not_hold_the_backlog_up() {
    let (folder, region) = (tempfile::tempdir().unwrap(), with_backlog().await);
    let recovers = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        region.store.down.store(false, Relaxed);
    };
    let unwritable = folder.path().join("absent");
    let runs = run_on(&region, &unwritable, true, || !region.core.has_backlog());
    let both = futures::future::join(recovers, runs);
    tokio::time::timeout(Duration::from_secs(30), both).await.expect("the backlog is charged");
    assert_eq!(usage(&region), [40]);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_that_a_release_has_saved_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let frozen = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/backlog-1.bin"));
    if !frozen.exists() && std::env::var_os("WRITE_SAMPLES").is_some() {
        run_on(&with_backlog().await, folder.path(), false, || true).await;
        std::fs::copy(folder.path().join("backlog"), frozen).unwrap();
    }
    std::fs::copy(frozen, folder.path().join("backlog")).unwrap();
    assert_eq!(next_daemon(folder.path()).await, (vec![40], false));
}

#[tokio::test(start_paused = true)]
async fn a_quota_owes_its_excess_and_a_rate_does_not() {
    let region = without_store(&[rate("r"), quota("q")]);
    assert!(region.check_all(&["r", "q"], 300).await.allowed);
    recover(&region).await;
    assert!(!region.check("q", 0).await.allowed);
    assert!(region.check("r", 0).await.allowed && !region.check("r", 1).await.allowed);
}

#[test]
fn the_refill_makes_up_for_old_costs() {
    let refill = LimitRefill { rate: Rate::per_second(10), cap: Tokens::whole(50), since: Micros::ZERO };
    let leaves = |spent, seconds| refill.leaves(Tokens::whole(spent), Micros::seconds(seconds)).floor();
    assert_eq!([leaves(30, 1), leaves(30, 9), leaves(900, 1)], [20, 0, 40]);
}
