//! What a settlement does to a sliding limit as time passes.

use crate::Decide as _;
use crate::calls::Call;
use crate::receipt::ActualCosts;
use crate::testing::{Region, policy};
use quorate_clock::{self as clock, ClockReading};
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Fraction, Mode, Policy, Reserve};
use quorate_store::ReceiptLimits;

const START: Micros = Micros::seconds(1_700_000_000);

fn set_second(second: i64) {
    let now = START + Micros::seconds(second);
    clock::simulate(Some(ClockReading { monotonic: now, wall: now }));
}

/// Freeing the newest slots would let too many pass within their window.
#[tokio::test]
async fn a_settlement_frees_its_own_slots() {
    // The region's reserve is 10.
    let quota = Quota { quota: 20, per: Period::Length { seconds: 12 }, algorithm: Algorithm::SlidingLog };
    let reserve = Reserve { rate: Fraction::percent(100), burst: Fraction::percent(100) };
    let log = Policy { limit: Limit::Quota(quota), reserve, ..policy("log", Mode::Strict, Micros::ZERO) };
    set_second(0);
    let receipts = ReceiptLimits::new(Micros::seconds(900), 1);
    let region = Region::wired(&[log], START, |core| core.with_receipts(receipts)).knowing_time();
    let request = Request { domain: "api", subject: Subject::Attributes(&[("log", "7")]), cost: 6 };
    let estimate = region.limiter.call(&request, Call { id: Some("a"), ..Call::CHECK }).await.unwrap();

    set_second(5);
    assert!(region.check("log", 4).await.allowed);
    let costs = ActualCosts { cost: Some(2), costs: &[] };
    assert!(region.limiter.settle(&estimate.receipt.unwrap(), costs).await.unwrap().is_settled);
    for (second, left) in [(5, 4), (12, 4), (13, 6), (17, 6), (18, 10)] {
        set_second(second);
        assert_eq!(region.check("log", 0).await.limits[0].remaining, left, "after {second} s");
    }
    clock::simulate(None);
}
