//! What a settlement does to a sliding limit as time passes.

use crate::Decide as _;
use crate::calls::Call;
use crate::receipt::ActualCosts;
use crate::testing::{Region, policy};
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Fraction, Mode, Policy, Reserve};
use quorate_store::ReceiptLimits;
use quorate_testing::clock::follow_tokio;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Freeing the newest slots would let too many pass within their window.
#[tokio::test(start_paused = true)]
async fn a_settlement_frees_its_own_slots() {
    // The region's reserve is 10.
    let quota = Quota { quota: 20, per: Period::Length { seconds: 12 }, algorithm: Algorithm::SlidingLog };
    let reserve = Reserve { rate: Fraction::percent(100), burst: Fraction::percent(100) };
    let log = Policy { limit: Limit::Quota(quota), reserve, ..policy("log", Mode::Strict, Micros::ZERO) };
    follow_tokio();
    let start = Instant::now();
    let reach = |second| sleep_until(start + Duration::from_secs(second));
    let receipts = ReceiptLimits::new(Micros::seconds(900), 1);
    let region =
        Region::wired(&[log], quorate_clock::wall(), |core| core.with_receipts(receipts)).knowing_time();
    let request = Request { domain: "api", subject: Subject::Attributes(&[("log", "7")]), cost: 6 };
    let estimate = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();

    reach(5).await;
    assert!(region.check("log", 4).await.allowed);
    let costs = ActualCosts { cost: Some(2), costs: &[] };
    assert!(region.limiter.settle(&estimate.receipt.unwrap(), costs).await.unwrap().is_settled);
    for (second, left) in [(5, 4), (12, 4), (13, 6), (17, 6), (18, 10)] {
        reach(second).await;
        assert_eq!(region.check("log", 0).await.limits[0].remaining, left, "after {second} s");
    }
}
