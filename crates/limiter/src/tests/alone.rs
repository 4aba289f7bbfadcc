//! `on_partition: local`.

use crate::Decide as _;
use crate::calls::Call;
use crate::cluster_time::Anchor;
use crate::faults::{FailOpen, FailOpens, Losses};
use crate::testing::{Region, policy, wall};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::DatasetOrigin;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Fraction, Mode, OnPartition, OnStoreFailure, Policy};
use quorate_quota::verdict::Reason;
use quorate_store::ReceiptLimits;

const YEARLY: Limit =
    Limit::Quota(Quota { quota: 400, per: Period::Calendar(Unit::Year), algorithm: Algorithm::FixedWindow });

/// A token bucket and a quota of 400.
fn both(on_partition: Option<OnPartition>) -> [Policy; 2] {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let named = |name| Policy { on_partition, ..policy(name, mode, Micros::ZERO) };
    [named("rate"), Policy { limit: YEARLY, ..named("quota") }]
}

/// Its store's clock is right, so it has all of this year's reserve.
fn connected(policies: &[Policy]) -> Region {
    let wall = wall();
    let receipts = ReceiptLimits::new(Micros::seconds(900), 1);
    let region = Region::wired(policies, wall, |core| core.with_receipts(receipts));
    region.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
    region
}

fn cut_off(policies: &[Policy]) -> Region {
    let region = connected(policies);
    region.core.faults().set_cut_off(true);
    region
}

async fn reason(region: &Region, key: &str, cost: i64) -> Reason {
    region.check(key, cost).await.limits[0].reason
}

#[tokio::test(start_paused = true)]
async fn a_flapping_link_gives_no_new_burst() {
    let region = cut_off(&both(Some(OnPartition::Local)));
    for key in ["rate", "quota"] {
        assert_eq!(reason(&region, key, 380).await, Reason::Ok, "{key}");
        region.core.faults().set_cut_off(false);
        region.core.faults().set_cut_off(true);
        assert_eq!(reason(&region, key, 21).await, Reason::OverLimit, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_used_before_the_cut_counts() {
    let region = connected(&both(Some(OnPartition::Local)));
    region.report("rate", 300).await;
    region.core.faults().set_cut_off(true);
    assert_eq!(reason(&region, "rate", 101).await, Reason::OverLimit);
    assert_eq!(reason(&region, "rate", 100).await, Reason::Ok);
}

#[tokio::test(start_paused = true)]
async fn after_a_loss_in_the_partition_only_a_quota_that_counts_through_outages_goes_on() {
    let cases = [(OnStoreFailure::Deny, false), (OnStoreFailure::AllowAndCount, true)];
    for (on_store_failure, passes) in cases {
        let region =
            cut_off(&both(Some(OnPartition::Local)).map(|policy| Policy { on_store_failure, ..policy }));
        let origin = DatasetOrigin { start: clock::wall(), full: false };
        region.core.faults().set_losses(Losses { is_unreported: true, ..Losses::default() }, origin);
        assert_eq!(region.check("quota", 300).await.allowed, passes, "{on_store_failure:?}");
        assert!(!region.check("quota", 300).await.allowed, "{on_store_failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_is_told_the_same_remaining() {
    let region = cut_off(&both(Some(OnPartition::Local)));
    let request = Request { domain: "api", subject: Subject::Attributes(&[("quota", "7")]), cost: 100 };
    let remaining = async || {
        let answer = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await;
        answer.unwrap().verdict.limits[0].remaining
    };
    let first = remaining().await;
    assert!((280..=300).contains(&first), "{first}");
    assert_eq!(remaining().await, first);
}

/// So its key expires by the reserve's rate, as ever.
#[tokio::test(start_paused = true)]
async fn the_regions_own_bucket_never_gets_the_whole_limit() {
    let region = cut_off(&both(None));
    let until = clock::now() + Micros::seconds(3_600);
    let fail_open = FailOpen { policy: Some("rate".into()), until, by: "".into(), reason: "".into() };
    region.core.faults().set_fail_opens(FailOpens { revision: 1, list: vec![fail_open] }, Micros::ZERO);
    assert_eq!(reason(&region, "rate", 100).await, Reason::Ok);
    assert_eq!(reason(&region, "quota", 100).await, Reason::NoLease, "only one policy is open");
    region.core.faults().set_fail_opens(FailOpens::default(), Micros::ZERO);
    assert_eq!(reason(&region, "rate", 31).await, Reason::NoLease);
    assert_eq!(reason(&region, "rate", 30).await, Reason::Ok, "its reserve and overdraft");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_one_limit_denies_costs_the_other_nothing() {
    let region = cut_off(&both(Some(OnPartition::Local)));
    assert!(region.check("rate", 200).await.allowed);
    assert!(region.check_all(&["rate", "quota"], 150).await.allowed);
    let denied = region.check_all(&["rate", "quota"], 150).await;
    assert_eq!([0, 1].map(|at| denied.limits[at].reason), [Reason::OverLimit, Reason::Ok]);
    assert!(region.check("quota", 230).await.allowed);
}

#[tokio::test(start_paused = true)]
async fn a_long_partition_is_named_at_once_with_a_retry_soon() {
    let region = cut_off(&both(None).map(|policy| Policy { wait: Micros::seconds(10), ..policy }));
    region.core.faults().note_absence(Micros::seconds(16));
    for key in ["rate", "quota"] {
        let before = region.takes();
        let limit = region.check(key, 100).await.limits.remove(0);
        assert_eq!((limit.reason, limit.retry_after), (Reason::NoLease, Some(Micros::seconds(10))), "{key}");
        assert_eq!(region.takes(), before + 1, "a wait would have ended with a retry");
        assert_eq!(reason(&region, key, 500).await, Reason::OverLimit, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_cost_that_the_withheld_part_would_cover_is_put_down_to_it() {
    let region = connected(&[Policy { limit: YEARLY, ..policy("quota", Mode::Split, Micros::ZERO) }]);
    assert_eq!(reason(&region, "quota", 200).await, Reason::Ok);
    assert_eq!(reason(&region, "quota", 40).await, Reason::OverLimit);
    let losses = Losses { withheld: [(1, Fraction::percent(10))].into(), ..Losses::default() };
    region.core.faults().set_losses(losses.clone(), DatasetOrigin { start: clock::wall(), full: false });
    assert_eq!(reason(&region, "quota", 40).await, Reason::Withheld);
    assert_eq!(reason(&region, "quota", 41).await, Reason::OverLimit);
    // The pool lists the policy for customers whose windows are older than this one.
    region.core.faults().set_losses(losses, DatasetOrigin { start: Micros::seconds(1), full: false });
    assert_eq!(reason(&region, "quota", 40).await, Reason::OverLimit, "the window began after the loss");
}
