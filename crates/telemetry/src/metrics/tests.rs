use super::registry::DOMAINS_MAX;
use super::table::*;
use super::*;
use quorate_quota::amount::Tokens;
use quorate_quota::policy::{Mode, OnStoreFailure, Policy};
use quorate_quota::verdict::{LimitVerdict, Reason};
use std::time::Duration;

const REPORTED: [&str; 35] = [
    DEGRADED.name,
    DATA_DIR_FREE.name,
    CLOCK_OFFSET.name,
    COMMITTED.name,
    FROZEN.name,
    BOUND.name,
    BOUND_RATE.name,
    OVERDRAFT.name,
    OVERDRAFT_BOUND.name,
    HOT_BUCKETS.name,
    HOT_REFUNDS.name,
    HOT_BOUNDS.name,
    STORE_KEYS.name,
    STORE_MEMORY.name,
    REDIS_KEYS.name,
    REDIS_MEMORY.name,
    REDIS_MEMORY_MAX.name,
    REDIS_EVICTED.name,
    POOL_BUCKETS.name,
    POOL_TOKENS.name,
    POOL_RATE.name,
    POOL_LEVEL.name,
    RAFT_FOLLOWER_LAG.name,
    RAFT_QUORUM_AGE.name,
    PEER_REACHABLE.name,
    PEER_RTT.name,
    SHARED.name,
    PAUSED.name,
    WITHHELD.name,
    BOOKS_UNBALANCED.name,
    BOOKS_WITHHELD.name,
    WITHHELD_UNTIL.name,
    CERTIFICATE_EXPIRY.name,
    CAPACITY.name,
    POLICY_CHANGED.name,
];

#[test]
fn every_metric_is_in_the_text() {
    let metrics = Metrics::new("us-east");
    // A family is exported only once it has a series.
    metrics.unmatched("d");
    metrics.written_off("p", Tokens::whole(1));
    let _ = metrics.policy("p", "strict");
    let text = metrics.encode().unwrap();
    for info in TABLE {
        let known = text.contains(&format!("# HELP {}", info.name));
        // Externally computed metrics are absent until they are set.
        assert!(known || REPORTED.contains(&info.name), "{}", info.name);
    }
    assert!(text.ends_with("# EOF\n"));
    assert!(text.contains("quorate_raft_term{region=\"us-east\"} 0"), "{text}");
}

#[test]
fn decisions_are_counted_by_reason() {
    let policy = Policy {
        name: "p".into(),
        domain: "d".into(),
        ..Policy::new(quorate_quota::limit::Limit::Unlimited, Mode::Split)
    };
    let metrics = Metrics::new("r");
    let counters = metrics.policy("p", "split");
    let ok = LimitVerdict::unlimited((&policy).into(), 0);
    counters.count(&ok, Tokens::whole(3), true, false);
    let over = LimitVerdict { allowed: false, reason: Reason::OverLimit, ..ok.clone() };
    counters.count(&over, Tokens::whole(2), false, true);
    counters.count(&over, Tokens(500_000), false, false);
    // Another limit denied this request, so it is not counted.
    counters.count(&ok, Tokens::whole(7), false, true);
    assert_eq!((counters.admitted(), counters.denied()), (1, 2));
    let line = "quorate_decisions_total{region=\"r\",policy=\"p\",mode=\"split\",result=\"denied\",reason=\"over_limit\"} 2";
    let text = metrics.encode().unwrap();
    assert!(text.contains(line), "{text}");
    assert!(text.contains("quorate_decisions_waited_total{region=\"r\",policy=\"p\"} 1\n"), "{text}");
    let cost = |result, tokens| {
        format!(
            "quorate_cost_tokens_total{{region=\"r\",policy=\"p\",mode=\"split\",result=\"{result}\"}} {tokens}"
        )
    };
    assert!(text.contains(&cost("allowed", "3.0")) && text.contains(&cost("denied", "2.5")), "{text}");
    metrics.remove_policy("p");
    assert!(!metrics.encode().unwrap().contains("policy=\"p\""));
}

#[test]
fn callers_cannot_grow_the_registry() {
    let metrics = Metrics::new("r");
    for i in 0..10_000 {
        metrics.unmatched(&format!("domain-{i}"));
    }
    let text = metrics.encode().unwrap();
    assert_eq!(text.matches("quorate_unmatched_total{").count(), DOMAINS_MAX + 1);
    assert!(text.contains("domain=\"other\"} 9900"));
}

#[test]
fn latencies_fall_into_their_buckets() {
    let metrics = Metrics::new("r");
    for us in [50, 100, 101, 30_000, 5_000_000] {
        metrics.decided(Protocol::Grpc, RequestOutcome::Denied, Duration::from_micros(us));
    }
    let text = metrics.encode().unwrap();
    for line in [
        "quorate_decision_seconds_bucket{region=\"r\",le=\"0.0001\",protocol=\"grpc\",result=\"denied\"} 2",
        "quorate_decision_seconds_bucket{region=\"r\",le=\"0.00025\",protocol=\"grpc\",result=\"denied\"} 3",
        "quorate_decision_seconds_bucket{region=\"r\",le=\"0.05\",protocol=\"grpc\",result=\"denied\"} 4",
        "quorate_decision_seconds_bucket{region=\"r\",le=\"+Inf\",protocol=\"grpc\",result=\"denied\"} 5",
        "quorate_decision_seconds_count{region=\"r\",protocol=\"grpc\",result=\"denied\"} 5",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }
}

#[test]
fn a_change_of_mode_repeats_no_series() {
    let metrics = Metrics::new("r");
    for mode in ["strict", "split", "approximate", "strict"] {
        metrics.policy("p", mode).fell_back(OnStoreFailure::Deny);
    }
    let text = metrics.encode().unwrap();
    assert!(text.contains("policy=\"p\",action=\"deny\"} 4"), "{text}");
    assert_eq!(text.lines().collect::<std::collections::HashSet<_>>().len(), text.lines().count());
}
