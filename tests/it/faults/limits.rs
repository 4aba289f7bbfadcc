//! Edge cases of limits, costs and overrides.

use super::fixture::{admitted_of, one_policy, region};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::daemon::quorate;
use crate::support::{eventually, hold};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use std::time::{Duration, Instant};

#[tokio::test]
#[ignore = "long"]
async fn a_limit_of_zero_denies_all_without_a_retry_time() {
    for mode in ["split", "strict"] {
        let (_redis, daemon) =
            region(&one_policy("{ rate: 0/s, burst: 0 }", &format!("mode: {mode}")), "").await;
        for _ in 0..3 {
            let answer = daemon.api().check("api", &[("tenant", "7")], 1).await;
            assert_eq!((answer.status, answer.remaining()), (429, 0), "{mode}");
            assert_eq!(answer.header("retry-after"), None, "{mode}: there is no time at which it would fit");
            assert_eq!(answer.must_have("x-ratelimit-limit"), "0");
            assert!(answer.must_have("ratelimit").starts_with("\"p\";r=0"), "{answer:?}");
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn large_limits_are_exact_or_refused_with_the_largest_possible() {
    let (_redis, daemon) =
        region(&one_policy("{ rate: 4294967296/s, burst: 4294967296 }", "mode: split"), "").await;
    let asked = daemon.api().check("api", &[("tenant", "7")], 0).await;
    assert_eq!((asked.status, asked.remaining()), (200, 4_294_967_296));
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    let answer = grpc.ask(rls_request("api", vec![descriptor(&[("tenant", "7")])])).await.expect("an answer");
    assert_eq!(answer.overall_code(), Code::Ok);
    assert_eq!(answer.statuses[0].limit_remaining, u32::MAX, "saturates");

    let file = daemon.config_file().with_file_name("large.yaml");
    let path = file.display().to_string();
    for (burst, valid) in [("2147483648", true), ("4294967296", true), ("9007199254740993", false)] {
        let yaml = one_policy(&format!("{{ rate: 10/s, burst: {burst} }}"), "mode: strict");
        std::fs::write(&file, yaml).expect("a file");
        let output = quorate(&["validate", &path]).await;
        let why = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(i32::from(!valid)), "{burst}: {why}");
        assert!(
            valid || why.replace([',', '_'], "").contains("4294967296"),
            "it names the largest possible: {why}"
        );
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_query_consumes_no_tokens() {
    let (_redis, daemon) = region(&one_policy("{ rate: 1/d, burst: 10 }", "mode: split"), "").await;
    for _ in 0..3 {
        let answer = daemon.api().check("api", &[("tenant", "7")], 0).await;
        assert_eq!((answer.status, answer.remaining()), (200, 10));
    }
    assert_eq!(
        daemon.api().check("api", &[("tenant", "7")], 10).await.status,
        200,
        "all of it is still there"
    );
    assert_eq!(daemon.api().check("api", &[("tenant", "7")], 1).await.status, 429);
    assert_eq!(daemon.api().check("api", &[("tenant", "7")], 0).await.remaining(), 0);
}

#[tokio::test]
#[ignore = "long"]
async fn a_cost_above_the_burst_is_denied_and_takes_nothing() {
    for mode in ["split", "strict"] {
        let (_redis, daemon) =
            region(&one_policy("{ rate: 1/d, burst: 5 }", &format!("mode: {mode}")), "").await;
        let answer = daemon.api().check("api", &[("tenant", "7")], 6).await;
        assert_eq!(answer.status, 429, "{mode}");
        assert_eq!(answer.header("retry-after"), None, "{mode}: it never fits");
        let admitted = admitted_of(&daemon, "7", 8).await;
        let least = if mode == "split" { 5 } else { 4 };
        assert!((least..=5).contains(&admitted), "{mode}: {admitted} of 5 were left");
    }
}

/// Denied requests consume nothing, even if the region obtains a lease for them that it cannot use.
#[tokio::test]
#[ignore = "long"]
async fn denied_requests_leave_the_pool_unchanged() {
    let case = |(limit, spent, denied): (&'static str, i64, i64)| async move {
        // A disk may take longer than the usual wait to sync an entry.
        let (_redis, daemon) = region(&one_policy(limit, "mode: strict, wait: 2s"), "").await;
        let api = daemon.api();
        let ask = async |cost: i64| api.check("api", &[("tenant", "7")], cost).await;
        if spent > 0 {
            assert_eq!(ask(spent).await.status, 200, "{limit}");
        }
        let before = ask(0).await.remaining();
        assert_eq!(ask(denied).await.status, 429, "{limit}: {denied} of {before}");
        let asked = Instant::now();
        eventually("a lease has come and gone", Duration::from_secs(60), || async {
            let left = ask(0).await.remaining();
            hold(asked.elapsed() > Duration::from_secs(12), || format!("{left} are left"))
        })
        .await;
        let left = ask(0).await.remaining();
        assert!(left + 1 >= before, "{limit}: {left} of {before} are left");
        let rest = i64::try_from(before).expect("few") - 1;
        let answer = ask(rest).await;
        assert_eq!(answer.status, 200, "{limit}: what is left can be spent: {}", answer.text);
    };
    // The tokens spent first, and the denied cost: above the remainder, then above the burst.
    let (minute, day) = ("{ rate: 1/m, burst: 100 }", "{ rate: 5/d, burst: 5 }");
    futures::future::join_all([(minute, 5, 101), (day, 1, 5), (day, 0, 6)].map(case)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn two_descriptors_that_never_fit_together_get_no_retry_time() {
    let (_redis, daemon) = region(&one_policy("{ rate: 10/m, burst: 10 }", "mode: split"), "").await;
    let twice: [&[(&str, &str)]; 2] = [&[("tenant", "7")], &[("tenant", "7")]];
    let never = daemon.api().check_descriptors("api", &twice, 6).await;
    assert_eq!(
        (never.status, never.header("retry-after")),
        (429, None),
        "12 of a burst of 10: {}",
        never.text
    );
    let at_once = daemon.api().check_descriptors("api", &twice, 5).await;
    assert_eq!(at_once.status, 200, "the denied request took nothing: {}", at_once.text);
    let later = daemon.api().check_descriptors("api", &twice, 4).await;
    let after: u64 = later.must_have("retry-after").parse().expect("whole seconds");
    assert!((46..=50).contains(&after), "8 tokens at one in 6 s: {after} s, {}", later.text);
}

#[tokio::test]
#[ignore = "long"]
async fn overrides_with_a_missing_or_unknown_unit_are_rejected_harmlessly() {
    let (_redis, daemon) = region(&one_policy("{ rate: 1/d, burst: 5 }", "mode: split"), "").await;
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    for unit in [0, 99, -1] {
        let mut with_override = descriptor(&[("tenant", "7")]);
        with_override.limit = Some(RateLimitOverride { requests_per_unit: 3, unit });
        let refused = grpc.ask(rls_request("api", vec![with_override])).await.expect_err("refused");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "unit {unit}: {refused}");
    }
    for (domain, descriptors) in [("", vec![descriptor(&[("tenant", "7")])]), ("api", vec![])] {
        let refused = grpc.ask(rls_request(domain, descriptors)).await.expect_err("refused");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
    }
    let answer = grpc.ask(rls_request("api", vec![descriptor(&[("tenant", "7")])])).await.expect("it lives");
    assert_eq!((answer.overall_code(), answer.statuses[0].limit_remaining), (Code::Ok, 4));
}
