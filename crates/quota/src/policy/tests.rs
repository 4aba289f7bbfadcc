//! Tests of the division of limits and of the wire format of policies.

use super::*;
use crate::lease_times::LEASE_MIN;
use crate::limit::{Algorithm, Concurrent, Limit, Period, Quota, TTL_DEFAULT, TokenBucket, Unit};

fn policy(mode: Mode) -> Policy {
    Policy {
        name: "p".into(),
        domain: "d".into(),
        matches: vec![KeyMatch { key: "k".into(), value: ValueMatch::Any }],
        reserve: Reserve { rate: Fraction::percent(10), burst: Fraction::percent(10) },
        ..Policy::new(Limit::TokenBucket(TokenBucket { amount: 100, per: Unit::Second, burst: 200 }), mode)
    }
}

#[test]
fn very_slow_rates_do_not_round_to_zero() {
    let rate = |amount, per| TokenBucket { amount, per, burst: amount }.rate();
    assert_eq!((rate(3, Unit::Month), rate(32, Unit::Year)), (Rate(1), Rate(1)));
    assert_eq!(rate(100, Unit::Second), Rate::per_second(100));
}

#[test]
fn shares_never_exceed_the_limit() {
    let regions: Vec<RegionName> = ["a", "b", "c"].map(Into::into).to_vec();
    let mut p = policy(Mode::Split);
    p.weights = [("a".into(), 2), ("b".into(), 1)].into();
    let division = p.divide(&regions).unwrap();
    assert_eq!(division.shares[0].burst, Tokens(133_333_333));
    assert_eq!(division.shares[2], Share::default());
    assert!(division.shares.iter().map(|p| p.burst).sum::<Tokens>() <= division.burst);
    assert!(!division.pooled);

    let division =
        policy(Mode::Approximate { max_overshoot: Fraction::percent(30) }).divide(&regions).unwrap();
    assert_eq!(division.overshoot(), Tokens::whole(60));
    assert_eq!(division.shares[1].rate, Rate(3_333_333));
    assert_eq!(division.lease, LEASE_MIN);

    let mut tiny = policy(Mode::Strict);
    tiny.limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Second, burst: 1 });
    assert_eq!(tiny.divide(&regions).unwrap().shares, vec![Share::default(); 3]);
}

#[test]
fn quotas_and_permits_divide_into_whole_tokens_that_add_up() {
    let regions: Vec<RegionName> = ["a", "b", "c"].map(Into::into).to_vec();
    let bursts = |p: &Policy| -> Vec<i64> {
        p.divide(&regions).unwrap().shares.iter().map(|share| share.burst.0 / 1_000_000).collect()
    };
    let month = Period::Calendar(Unit::Month);
    let mut p = policy(Mode::Split);
    p.limit = Limit::Quota(Quota { quota: 1000, per: month, algorithm: Algorithm::FixedWindow });
    assert_eq!(bursts(&p), [334, 333, 333]);
    assert_eq!(p.divide(&regions).unwrap().rate, Rate::ZERO);
    p.weights = [("a".into(), 1), ("b".into(), 3), ("c".into(), 0)].into();
    p.limit = Limit::Concurrent(Concurrent { permits: 3, ttl: TTL_DEFAULT });
    assert_eq!(bursts(&p), [1, 2, 0]);
    for permits in 0..50 {
        p.limit = Limit::Concurrent(Concurrent { permits, ttl: TTL_DEFAULT });
        assert_eq!(bursts(&p).iter().sum::<i64>(), permits as i64);
    }
    let mut last = vec![0; 3];
    p.weights = [("a".into(), 53), ("b".into(), 24), ("c".into(), 23)].into();
    for quota in 0..2000 {
        p.limit = Limit::Quota(Quota { quota, per: month, algorithm: Algorithm::FixedWindow });
        let next = bursts(&p);
        assert!(next.iter().zip(&last).all(|(n, l)| n >= l), "{quota}: {last:?}, {next:?}");
        assert_eq!(next.iter().sum::<i64>(), quota as i64);
        last = next;
    }
    p.weights = [("a".into(), 1), ("b".into(), 3), ("c".into(), 0)].into();
    p.mode = Mode::Strict;
    p.limit = Limit::Quota(Quota { quota: 205, per: month, algorithm: Algorithm::FixedWindow });
    assert_eq!(bursts(&p), [5, 15, 0], "10% are reserved");
}

/// The wire format of released versions.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct ReleasedPolicy {
    name: Arc<str>,
    domain: Arc<str>,
    matches: Vec<KeyMatch>,
    limit: Limit,
    mode: Mode,
    reserve: Reserve,
    weights: BTreeMap<RegionName, u32>,
    wait: Micros,
    on_store_failure: OnStoreFailure,
    shadow: bool,
}

fn policy_with_flags(shadow: bool, charge: Charging) -> Policy {
    Policy {
        name: "p".into(),
        domain: "d".into(),
        weights: [("a".into(), 3)].into(),
        charge,
        wait: Micros::seconds(1),
        on_store_failure: OnStoreFailure::Allow,
        shadow,
        ..Policy::new(
            Limit::TokenBucket(TokenBucket { amount: 10, per: Unit::Second, burst: 20 }),
            Mode::Split,
        )
    }
}

#[test]
fn encoding_matches_released_versions() {
    for shadow in [false, true] {
        let policy = policy_with_flags(shadow, Charging::Fitting);
        let bytes = postcard::to_stdvec(&policy).unwrap();
        let released: ReleasedPolicy = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(released.shadow, shadow);
        assert_eq!(postcard::to_stdvec(&released).unwrap(), bytes);
        assert_eq!(postcard::from_bytes::<Policy>(&bytes).unwrap(), policy);
    }
}

#[test]
fn unknown_flags_are_rejected() {
    for shadow in [false, true] {
        let policy = policy_with_flags(shadow, Charging::Always);
        let mut bytes = postcard::to_stdvec(&policy).unwrap();
        assert_eq!(postcard::from_bytes::<Policy>(&bytes).unwrap(), policy);
        assert!(postcard::from_bytes::<ReleasedPolicy>(&bytes).is_err());
        *bytes.last_mut().unwrap() = 4;
        assert!(postcard::from_bytes::<Policy>(&bytes).is_err(), "this version rejects future flags too");
    }
}
