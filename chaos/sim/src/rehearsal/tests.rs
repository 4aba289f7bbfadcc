//! Ceilings for the requests within the limit that `keep`, `local` and `allow_and_count` deny in a fault.

use super::cost::Cost;
use super::customers::Customers;
use super::fault::Fault;
use super::run::Run;
use super::traffic::{Conditions, Traffic};
use crate::replay::figures::Ratio;
use crate::replay::long_tail::LongTail::{Chat, Web};
use crate::replay::trace::Trace;
use quorate_config::policies;
use quorate_quota::amount::{Micros, Tokens};
use std::path::Path;

const WEB: &str = "limit: { rate: 10/s, burst: 20 }";
const CHAT: &str = "limit: { rate: 100000/m }";
const PREPAID: &str = "customer_key: k, limit: { quota: 0, per: never }";
const KEEP: &str = "mode: strict, on_partition: keep";
const LOCAL: &str = "mode: approximate, max_overshoot: 10%, on_partition: local";

/// What a `fault` of so many `minutes` costs the tenants of the `trace`, and as many new ones.
fn cost(keys: [&str; 2], trace: &Trace, fault: Fault, minutes: i64) -> Cost {
    let text = format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {} }}]", keys.join(", "));
    let policy = policies::parse(Path::new("p"), &text, None).expect("a policy").remove(0);
    let conditions = Conditions {
        customers: Customers { by_name: [].into(), credit: 100_000_000 },
        fault_length: Micros::seconds(60 * minutes),
        requests: 1_000_000,
        roam: 0.0,
        seed: 1,
    };
    let regions = ["a", "b", "c"].into_iter().take(if fault == Fault::LostMember { 1 } else { 3 });
    let regions = regions.map(Into::into).collect();
    let traffic = Traffic::new(&policy, regions, Some(trace), &conditions).expect("traffic");
    let cost = Run { policy, traffic: &traffic, fault, has_replicas: false, seed: 1 }.cost().expect("a run");
    assert_eq!(cost.broken, None, "{keys:?}");
    cost
}

#[track_caller]
fn assert_at_most(ratio: Ratio, percent: f64, what: &str) {
    assert!(ratio.whole >= 50 && ratio.percent() <= percent, "{what}: {ratio:?} against {percent}%");
}

/// No region may keep more than half of the pool, so the chat leaves out the requests that cost more.
#[test]
#[ignore = "long"]
fn keep_serves_returning_tenants_within_the_limit() {
    let mut chat = Chat.generate(1, Some(20)).arrivals().to_vec();
    chat.retain(|request| request.cost <= Tokens::whole(47_500));
    for (limit, trace) in [(WEB, Web.generate(1, Some(15))), (CHAT, Trace::new(chat))] {
        let kept = cost([limit, KEEP], &trace, Fault::LostMajority, 5);
        assert_at_most(kept.lawful_denied.returning, 1.0, limit);
        assert_eq!((kept.tokens_above_limit, kept.greedy_tokens_above_limit), (0, 0));
    }
}

#[test]
#[ignore = "long"]
fn keep_lasts_an_hour() {
    assert_at_most(
        cost([WEB, KEEP], &Web.generate(1, Some(3)), Fault::LostMajority, 60).lawful_denied.returning,
        1.0,
        WEB,
    );
}

#[test]
#[ignore = "long"]
fn local_serves_new_tenants_quotas_and_prepaid_credit() {
    for (limit, shape) in
        [(WEB, Web), (CHAT, Chat), ("limit: { quota: 100000, per: minute }", Chat), (PREPAID, Chat)]
    {
        let local = cost([limit, LOCAL], &shape.generate(1, Some(15)), Fault::LostMajority, 5);
        assert_at_most(local.lawful_denied.returning, 0.5, limit);
        assert_at_most(local.lawful_denied.new, 0.5, limit);
        assert!(local.greedy_tokens_above_limit > 0, "the price shows: {limit}");
    }
}

#[test]
fn the_replicas_of_a_single_region_outlast_their_member() {
    assert_at_most(
        cost([WEB, "mode: strict"], &Web.generate(1, Some(10)), Fault::LostMember, 5).lawful_denied.returning,
        1.0,
        WEB,
    );
}

#[test]
fn allow_and_count_denies_nothing_of_a_paid_quota() {
    let limit = "limit: { quota: 10000000, per: month }, on_store_failure: allow_and_count";
    let denied = cost([limit, LOCAL], &Chat.generate(1, Some(40)), Fault::LostRedis, 2).lawful_denied;
    assert_at_most(denied.returning, 0.0, limit);
    assert_at_most(denied.new, 0.0, limit);
}
