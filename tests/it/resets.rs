//! An operator resets a bucket or sets its level. Every region applies the change once and logs who made it
//! and why.

use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::load::{History, LoadSpec, flood};
use crate::support::meter::Bound;
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const BURST: usize = 60;
const TENANT: [(&str, &str); 1] = [("tenant", "7")];

/// A daily rate, so a test sees only the burst and the tokens of a reset.
fn policies(mode: &str) -> String {
    format!(
        "policies:\n  - {{ name: plan, domain: api, match: [ {{ key: tenant }} ], limit: {{ rate: 1/d, burst: {BURST} }}, {mode} }}\n"
    )
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

/// Sends requests round-robin until every region denies. Returns the number admitted.
async fn spend(cluster: &Cluster, name: &'static str, history: &History) -> usize {
    let ask = LoadSpec::new(name, "api", &TENANT);
    loop {
        let before = history.admitted(name).len();
        for api in cluster.apis() {
            flood(&ask, &[api], 2 * BURST, 4, seconds(1), history).await;
        }
        // A lease that arrives after a region's turn serves its next turn.
        let after = history.admitted(name).len();
        if after == before {
            return after;
        }
    }
}

/// `quorate bucket reset` through this region's admin listener.
async fn reset(daemon: &Daemon, reason: &str) -> (Option<i32>, String, String) {
    let admin = daemon.admin().url();
    let args = ["bucket", "reset", "--admin", &admin, "--policy", "plan", "--reason", reason, "tenant=7"];
    let output = quorate(&args).await;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

/// Checks that every region logged the operator and the reason.
async fn logged(daemons: &[&Daemon], reason: &str) {
    for daemon in daemons {
        eventually("the reset is in the log", seconds(15), || async {
            let log = daemon.log();
            let line =
                log.lines().find(|l| l.contains("an operator has reset a bucket") && l.contains(reason));
            let line = line.ok_or_else(|| "no line".to_owned())?;
            hold(line.contains("127.0.0.1") && line.contains("plan"), || line.to_owned())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_reset_refills_a_bucket_once_in_every_region() {
    for mode in ["mode: strict, wait: 1s", "mode: approximate, max_overshoot: 10%", "mode: split"] {
        let policies = policies(mode);
        let cluster =
            Cluster::start(Plan { policies, rtt: Duration::from_millis(20), ..Plan::default() }).await;
        let history = History::default();
        let most = if mode.contains("approximate") { BURST + BURST / 10 } else { BURST };
        let first = spend(&cluster, "first", &history).await;
        assert!((BURST * 9 / 10..=most).contains(&first), "{mode}: {first} of {BURST}");
        for api in cluster.apis() {
            assert_eq!(api.check("api", &TENANT, 1).await.status, 429, "{mode}: spent everywhere");
        }

        let (code, out, err) = reset(&cluster.daemons[1], "the customer called").await;
        assert_eq!(code, Some(0), "{mode}: {out} {err}");
        assert!(out.contains("of plan was reset (number 1)"), "{out}");
        assert!(!out.contains("not yet applied"), "{mode}: all have heard of it: {out}");
        logged(&cluster.daemons.iter().collect::<Vec<_>>(), "the customer called").await;
        let second = spend(&cluster, "second", &history).await;
        assert!((BURST * 9 / 10..=most).contains(&second), "{mode}: {second} of {BURST} after the reset");
        for api in cluster.apis() {
            assert_eq!(api.check("api", &TENANT, 1).await.status, 429, "{mode}: spent again");
        }
        let other = cluster.apis()[0].check("api", &[("tenant", "8")], 0).await;
        assert_eq!(other.status, 200, "{mode}: others are as they were");
        // One burst, and one more for the reset.
        let mut all = history.admitted("first");
        all.extend(history.admitted("second"));
        let burst = u32::try_from(2 * most).expect("small");
        Bound { amount: 1, per_seconds: 86_400, burst }.must_hold(&all);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partitioned_region_resets_its_share_after_healing() {
    let policies = policies("mode: strict, reserve: 60%, wait: 1s");
    let mut cluster =
        Cluster::start(Plan { policies, rtt: Duration::from_millis(20), ..Plan::default() }).await;
    let history = History::default();
    let first = spend(&cluster, "first", &history).await;
    assert!((BURST * 9 / 10..=BURST).contains(&first), "{first} of {BURST}");
    let leader = cluster.agreed_leader(seconds(10), &[0, 1, 2]).await;
    let alone = (leader + 1) % 3;
    cluster.cut_off(alone);
    let (code, out, err) = reset(&cluster.daemons[leader], "while one is away").await;
    assert_eq!(code, Some(0), "{out} {err}");
    let late = format!("not yet applied in: {}\n", REGIONS[alone]);
    assert!(out.contains(&late), "only the one that is away: {out}");
    let told: Vec<&Daemon> =
        cluster.daemons.iter().enumerate().filter(|(i, _)| *i != alone).map(|(_, d)| d).collect();
    logged(&told, "while one is away").await;
    for _ in 0..5 {
        assert_eq!(
            cluster.apis()[alone].check("api", &TENANT, 1).await.status,
            429,
            "it has not heard of it"
        );
    }
    // The reset also refilled the first incarnation's lease, and whether that was spent is unknown.
    let lost = borrowed(&cluster.daemons[leader], alone).await;
    // The daemon restarts while partitioned, and learns of the reset from the log or a snapshot.
    cluster.daemons[alone].kill();
    cluster.heal(alone);
    cluster.daemons[alone].spawn();
    cluster.daemons[alone].ready().await;
    logged(&[&cluster.daemons[alone]], "while one is away").await;
    // A second restart does not repeat the reset.
    cluster.daemons[alone].kill();
    cluster.daemons[alone].spawn();
    cluster.daemons[alone].ready().await;
    // The later incarnations resume that lease, and may resize it.
    let lost = lost.max(borrowed(&cluster.daemons[leader], alone).await);
    flood(
        &LoadSpec::new("second", "api", &TENANT),
        &[cluster.apis().swap_remove(alone)],
        2 * BURST,
        4,
        seconds(1),
        &history,
    )
    .await;
    let own = history.admitted("second").len();
    assert!(own >= BURST / 5, "{own}: its part of the reserve, a fifth of the limit, is there");
    let second = spend(&cluster, "second", &history).await;
    let least = BURST - lost - 1;
    assert!((least..=BURST).contains(&second), "{second} of {BURST} after the reset, {lost} were lost");
}

/// The whole tokens of burst leased to a region, as this daemon sees them.
async fn borrowed(daemon: &Daemon, region: usize) -> usize {
    let view = daemon.admin().get("/v1/buckets/plan?tenant=7").await.expect("an answer").json();
    let burst = view["regions"][region]["lease"]["burst"].as_u64().unwrap_or_default();
    usize::try_from(burst.div_ceil(1_000_000)).expect("small")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_bucket_is_shown_and_invalid_resets_are_explained() {
    let redis = Redis::start().await;
    let token = "0123456789abcdef";
    let settings = Settings {
        more: format!("admin_token: {token}\n"),
        ..Settings::alone(&redis.url(), &policies("mode: strict"))
    };
    let daemon = Daemon::start(settings).await;
    daemon.api().check("api", &TENANT, 3).await;
    let admin = daemon.admin().url();
    let flag = daemon.token_flag().expect("a token");
    let show = quorate(&["bucket", "show", "--admin", &admin, &flag, "--policy", "plan", "tenant=7"]).await;
    let text = String::from_utf8_lossy(&show.stdout).into_owned();
    assert_eq!(show.status.code(), Some(0), "{text}");
    assert!(text.contains("of plan") && text.contains("solo: keeps"), "{text}");

    let (code, _, err) = reset(&daemon, "no token").await;
    assert_eq!(code, Some(2));
    assert!(err.contains("401") && err.contains("Bearer"), "{err}");
    let with = |args: &'static [&'static str]| {
        let mut all = vec!["bucket", "reset", "--admin", admin.as_str(), flag.as_str()];
        all.extend(args);
        async move { quorate(&all).await }
    };
    for (args, code, says) in [
        (&["--policy", "plan", "tenant=7"][..], 2, "--reason"),
        (&["--policy", "nowhere", "--reason", "r", "tenant=7"], 2, "there is no policy `nowhere`"),
        (&["--policy", "plan", "--reason", "r", "user=7"], 2, "it wants tenant=*"),
        (&["--policy", "plan", "--reason", " ", "tenant=7"], 2, "say why"),
        (&["--policy", "plan", "--reason", "r", "tenant"], 2, "KEY=VALUE"),
    ] {
        let output = with(args).await;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {err}");
        assert!(err.contains(says), "{args:?}: {err}");
    }
    let output = with(&["--policy", "plan", "--reason", "it is theirs", "--json", "tenant=7"]).await;
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&answer["policy"], &answer["number"]), (&json!("plan"), &json!(1)));
    eventually("it is in the log", seconds(15), || async {
        let log = daemon.log();
        hold(log.contains("127.0.0.1 with the admin token") && log.contains("it is theirs"), || {
            "no line".into()
        })
    })
    .await;
    assert!(!daemon.log().contains(token));
}

/// One 12-token policy of each kind that counts whole tokens. Each matches a key named after it.
const KINDS: [(&str, &str); 5] = [
    ("quota-strict", "{ quota: 12, per: year }, mode: strict"),
    ("quota-approximate", "{ quota: 12, per: year }, mode: approximate, max_overshoot: 1%"),
    ("quota-split", "{ quota: 12, per: year }, mode: split"),
    ("window-split", "{ quota: 12, per: 366d, algorithm: sliding_window }, mode: split"),
    ("log-split", "{ quota: 12, per: day, algorithm: sliding_log }, mode: split"),
];

fn one_of_each_kind() -> String {
    let policy = |(name, limit): &(&str, &str)| {
        format!("  - {{ name: {name}, domain: api, match: [ {{ key: {name} }} ], limit: {limit} }}\n")
    };
    let permits = |mode| {
        let limit = format!("limit: {{ concurrent: 3, ttl: 200s }}, mode: {mode}");
        format!("  - {{ name: jobs-{mode}, domain: api, match: [ {{ key: jobs-{mode} }} ], {limit} }}\n")
    };
    let policies = KINDS.iter().map(policy).chain(["strict", "split"].map(permits));
    format!("policies:\n{}", policies.collect::<String>())
}

/// Asks all regions in turn until `expected` have passed, and then until each has denied twice in a row.
async fn passes(cluster: &Cluster, kind: &str, expected: std::ops::RangeInclusive<i64>, when: &str) {
    let (mut passed, mut denied) = (0, 0);
    let end = std::time::Instant::now() + HANG;
    while denied < 2 || passed < *expected.start() && std::time::Instant::now() < end {
        let before = passed;
        for api in cluster.apis() {
            while api.check("api", &[(kind, "7")], 1).await.status == 200 {
                passed += 1;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        denied = if passed == before { denied + 1 } else { 0 };
    }
    assert!(expected.contains(&passed), "{kind}, {when}: {passed} passed, not {expected:?}");
}

/// Runs `quorate bucket reset` or `set`. Returns its output once all regions have the change.
async fn corrected(cluster: &Cluster, kind: &str, args: &[&str]) -> String {
    let admin = cluster.daemons[1].admin().url();
    static NEXT: AtomicUsize = AtomicUsize::new(1);
    let reason = format!("ticket {}.", NEXT.fetch_add(1, Ordering::Relaxed));
    let what = format!("{kind}=7");
    let common = ["--admin", &admin, "--policy", kind, "--reason", &reason, &what];
    let output = quorate(&[&["bucket"][..], args, &common[..]].concat()).await;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{kind} {args:?}: {out} {err}");
    for daemon in &cluster.daemons {
        eventually("it is in the log", hang_or(seconds(30)), || async {
            let log = daemon.log();
            let mut lines = log.lines().filter(|line| line.contains("an operator has"));
            hold(lines.any(|line| line.contains(&reason)), || format!("{kind} {args:?}: no line"))
        })
        .await;
    }
    out
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_bucket_can_be_corrected() {
    let policies = one_of_each_kind();
    let cluster = Cluster::start(Plan { policies, rtt: Duration::from_millis(20), ..Plan::default() }).await;
    for (kind, _) in KINDS {
        passes(&cluster, kind, 12..=12, "at first").await;
        corrected(&cluster, kind, &["reset"]).await;
        passes(&cluster, kind, 12..=12, "after a reset").await;
        let out = corrected(&cluster, kind, &["set", "--left", "7"]).await;
        assert!(out.contains(": 7 left in all regions together"), "{out}");
        passes(&cluster, kind, 7..=7, "after 7 were to be left").await;
        corrected(&cluster, kind, &["reset"]).await;
        corrected(&cluster, kind, &["set", "--left", "2"]).await;
        let admin = cluster.daemons[2].admin().url();
        let what = format!("{kind}=7");
        let show = quorate(&["bucket", "show", "--admin", &admin, "--policy", kind, &what]).await;
        let shown = String::from_utf8_lossy(&show.stdout).into_owned();
        assert!(shown.contains(" left in all regions together"), "{kind}: {shown}");
        passes(&cluster, kind, 2..=2, "after a full one was lowered to 2").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_reset_frees_permits_whose_holders_are_gone() {
    let policies = one_of_each_kind();
    let cluster = Cluster::start(Plan { policies, rtt: Duration::from_millis(20), ..Plan::default() }).await;
    for kind in ["jobs-strict", "jobs-split"] {
        let body = json!({"domain": "api", "attributes": {kind: "7"}});
        let apis = cluster.apis();
        // Take all three permits, one in each region (`strict` leases them).
        let mut leases = Vec::new();
        for api in &apis {
            let lease = eventually("a permit", seconds(15), || async {
                let answer = api.post("/v1/acquire", &body).await?;
                hold(answer.status == 200, || answer.text.clone()).map(|()| answer.json()["lease"].clone())
            });
            leases.push(lease.await);
        }
        assert_eq!(apis[0].post("/v1/acquire", &body).await.expect("an answer").status, 429, "{kind}");
        corrected(&cluster, kind, &["reset"]).await;
        for (api, lease) in apis.iter().zip(leases) {
            let renewed = api.post("/v1/renew", &json!({ "lease": lease })).await.expect("an answer");
            assert_eq!(renewed.status, 404, "{kind}: its holder hears that it has none any more");
            eventually("a permit is free again", seconds(15), || async {
                let answer = api.post("/v1/acquire", &body).await?;
                hold(answer.status == 200, || answer.text.clone())
            })
            .await;
        }
        assert_eq!(apis[0].post("/v1/acquire", &body).await.expect("an answer").status, 429, "{kind}");
        let admin = cluster.daemons[0].admin().url();
        let what = format!("{kind}=7");
        let set =
            ["bucket", "set", "--admin", &admin, "--policy", kind, "--left", "1", "--reason", "r", &what];
        let output = quorate(&set).await;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(2) && err.contains("bucket reset"), "what to do instead: {err}");
    }
}
