//! The debts that wait for credit to take them over, and their file.

use crate::state::plan_debts::{ChargedPlan, DebtPayer, PlanDebt, PlanDebts};
use crate::take_over::DebtFile;
use crate::testing::{Region, policy};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{Customer, CustomerId, Customers};
use quorate_quota::matching::{ChargeLimit, MatchedCharge};
use quorate_quota::policy::Mode;
use quorate_quota::usage::{PaidQuotaWindow, Payer};
use std::path::Path;

/// A customer's debt in a window that has this `end`, in seconds.
fn debt(customer: &str, end: i64) -> PlanDebt {
    let payer = |(id, policy): (u8, &str)| {
        let bucket = CustomerId::of(customer).mark(BucketId([id; 16]));
        let window = Window { start: Micros::seconds(1), end: Micros::seconds(end) };
        let limit = ChargeLimit::Policy(id.into());
        DebtPayer {
            matched: MatchedCharge { limit, bucket, cost: Tokens::ZERO, descriptor: 2 },
            found: PaidQuotaWindow { payer: Payer { policy: policy.into(), bucket }, window, size: 900 },
            corrected: Tokens(5),
            scale: Scale::Whole,
            label: customer.into(),
        }
    };
    let payers = [(3, "plan"), (4, "credit")].map(payer).into();
    PlanDebt::seen(ChargedPlan { payers, refundable_until: Micros::seconds(7) }, Tokens(30), Tokens(20))
}

fn region() -> Region {
    Region::new(&[policy("p", Mode::Split, Micros::ZERO)])
}

fn change_customer_map(region: &Region, change: impl FnOnce(&mut Customers)) {
    region.core.change_customers(|active| {
        change(&mut active.customers.customer_map);
        true
    });
}

/// A region in which each of these customers has a debt.
fn in_debt(customers: &[&str]) -> Region {
    let region = region();
    for name in customers {
        change_customer_map(&region, |customer_map| customer_map.put(Customer::unknown(name)));
        region.core.plan_debts().add(debt(name, 60));
    }
    region
}

#[tokio::test(start_paused = true)]
async fn a_daemon_that_stops_writes_no_erased_name() {
    let (folder, region) = (tempfile::tempdir().unwrap(), in_debt(&["acme", "globex"]));
    change_customer_map(&region, |customer_map| customer_map.erase(CustomerId::of("acme")));
    DebtFile::open(&region.core, folder.path()).close(&region.core).await;
    let saved = std::fs::read(folder.path().join("plan-debts")).unwrap();
    assert_eq!(["acme", "globex"].map(|name| String::from_utf8_lossy(&saved).contains(name)), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn the_debts_that_a_release_has_saved_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let frozen = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/plan-debts-1.bin"));
    if !frozen.exists() && std::env::var_os("WRITE_SAMPLES").is_some() {
        let region = in_debt(&["acme"]);
        DebtFile::open(&region.core, folder.path()).close(&region.core).await;
        std::fs::copy(folder.path().join("plan-debts"), frozen).unwrap();
    }
    std::fs::copy(frozen, folder.path().join("plan-debts")).unwrap();
    let next = region();
    DebtFile::open(&next.core, folder.path());
    let stored = |debt: PlanDebt| (debt.plan, debt.charged, debt.peak, debt.is_deferred);
    let read = Vec::from_iter(next.core.plan_debts().take_due(Micros::MAX).into_iter().map(stored));
    assert_eq!(read, [stored(debt("acme", 60))]);
}

#[tokio::test(start_paused = true)]
async fn the_first_end_follows_the_debts() {
    let debts = PlanDebts::default();
    let first_after = |customer, end| {
        debts.add(debt(customer, end));
        debts.first_end().map(Micros::ceil_seconds)
    };
    // The last one replaces the second.
    let firsts = [first_after("acme", 60), first_after("globex", 30), first_after("globex", 90)];
    assert_eq!(firsts, [60, 30, 60].map(Some));
    assert_eq!((debts.take_due(Micros::MAX).len(), debts.first_end()), (2, Some(Micros::seconds(60))));
    debts.end_pass();
    assert_eq!(debts.first_end(), None);
}
