//! A real Envoy in front of one region, configured by deploy/envoy.yaml.

use crate::support::client::{Answer, Api};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::envoy::Envoy;
use crate::support::patience::hang_or;
use crate::support::proxies::replaced;
use crate::support::redis::Redis;
use crate::support::tools::{file, yaml};
use crate::support::{HANG, eventually, free_address, hold};
use futures::future::join_all;
use rustix::process::Signal;
use std::time::Duration;

/// The size of a response is known when it has ended: "hello\n" has 6 bytes.
const BYTES: &str = "
policies:
  - { name: bytes, domain: api, match: [ { key: tenant } ], limit: { quota: 15, per: year }, mode: strict, charge: always }
";

const POLICIES: &str = "
policies:
  - name: tenant-requests
    domain: api
    match: [ { key: tenant } ]
    limit: { rate: 6/m, burst: 10 }
    mode: strict
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoy_admits_up_to_the_limit_then_answers_429_with_headers() {
    let redis = Redis::start().await;
    let mut daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let envoy = Envoy::start(daemon.grpc_address()).await;
    // Until Envoy has found the daemon healthy it lets everything through, without our fields.
    eventually("Envoy asks the daemon", Duration::from_secs(15), || async {
        let answer = envoy.api().get_with("/", &[("x-tenant", "warm-up")]).await?;
        hold(answer.header("x-ratelimit-limit").is_some(), || format!("{answer:?}"))
    })
    .await;

    let (mut allowed, mut denied): (Vec<Answer>, Vec<Answer>) = (Vec::new(), Vec::new());
    for _ in 0..20 {
        let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer");
        if answer.status == 200 { allowed.push(answer) } else { denied.push(answer) }
    }
    assert!((9..=11).contains(&allowed.len()), "{} of a burst of 10 were let through", allowed.len());
    for answer in &allowed {
        assert_eq!(answer.text, "hello\n", "from the service behind Envoy");
        assert_eq!(answer.must_have("x-ratelimit-limit"), "10");
        assert_eq!(answer.header("retry-after"), None);
    }
    for answer in &denied {
        assert_eq!(answer.status, 429);
        assert_eq!(answer.must_have("x-envoy-ratelimited"), "true");
        assert_eq!(answer.must_have("x-ratelimit-limit"), "10");
        assert_eq!(answer.must_have("x-ratelimit-remaining"), "0");
        assert_eq!(answer.must_have("ratelimit-policy"), "\"tenant-requests\";q=10;w=100");
        assert!(answer.must_have("ratelimit").starts_with("\"tenant-requests\";r=0;t="));
        let reset: u64 = answer.must_have("x-ratelimit-reset").parse().expect("whole seconds");
        let retry: u64 = answer.must_have("retry-after").parse().expect("whole seconds");
        assert!((1..=11).contains(&retry) && retry >= reset, "retry after {retry} s, reset {reset} s");
    }

    daemon.kill();
    let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer");
    assert_eq!(answer.status, 200, "failure_mode_deny: false, as the example says: no daemon, no limit");
}

/// Envoy builds its headers from the daemon's per-descriptor statuses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoys_own_headers_appear_once_and_agree_with_ours() {
    let settings = Settings {
        redis: None,
        more: "limit_headers: { grpc: RateLimit }\n".to_owned(),
        ..Settings::alone("", POLICIES)
    };
    let daemon = Daemon::start(settings).await;
    let (off, on) = ("enable_x_ratelimit_headers: \"OFF\"", "enable_x_ratelimit_headers: DRAFT_VERSION_03");
    let envoy = Envoy::start_with(daemon.grpc_address(), |config| {
        assert_eq!(config.matches(off).count(), 1, "deploy/envoy.yaml has `{off}` once");
        config.replace(off, on)
    })
    .await;
    eventually("Envoy asks the daemon", Duration::from_secs(15), || async {
        let answer = envoy.api().get_with("/", &[("x-tenant", "warm-up")]).await?;
        hold(answer.header("x-ratelimit-limit").is_some(), || format!("{answer:?}"))
    })
    .await;
    let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer");
    assert_eq!(answer.must_have("ratelimit-policy"), "\"tenant-requests\";q=10;w=100");
    assert_eq!(
        answer.must_have("x-ratelimit-limit"),
        "360, 360;w=3600;name=\"tenant-requests\"",
        "the rate in a unit that holds the burst"
    );
    let (left, reset) = (answer.must_have("x-ratelimit-remaining"), answer.must_have("x-ratelimit-reset"));
    assert_eq!(
        answer.must_have("ratelimit"),
        format!("\"tenant-requests\";r={left};t={reset};a={left};w={reset}")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_charges_a_response_when_it_has_ended() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), BYTES)).await;
    let envoy = Envoy::start_charging_bytes(daemon.grpc_address()).await;
    let api = daemon.api();
    eventually("Envoy asks the daemon", HANG, || async {
        let answer = envoy.api().get_with("/", &[("x-tenant", "warm-up")]).await?;
        hold(answer.header("x-ratelimit-limit").is_some(), || format!("{answer:?}"))
    })
    .await;

    // The requests start with 0, 6 and 12 of 15 bytes used.
    for left in [9, 3, 0] {
        let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer");
        assert_eq!((answer.status, &*answer.text), (200, "hello\n"));
        eventually("its size is counted", HANG, || async {
            let asked = api.check("api", &[("tenant", "42")], 0).await;
            let owes = left == 0;
            hold(asked.remaining() == left && (asked.status == 429) == owes, || format!("{asked:?}"))
        })
        .await;
    }
    let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer");
    assert_eq!(answer.status, 429, "3 bytes are owed");
    let retry: u64 = answer.must_have("retry-after").parse().expect("whole seconds");
    let asked = api.check("api", &[("tenant", "42")], 0).await;
    assert!(
        retry.abs_diff(asked.limit()["retry_after_ms"].as_u64().expect("a time") / 1_000) <= 60,
        "{asked:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_logs_the_shadow_policies_that_would_deny() {
    let policies = "policies:
  - { name: trial, domain: api, match: [ { key: tenant } ], limit: { quota: 0, per: year }, mode: split, shadow: true }";
    let daemon = Daemon::start(Settings { redis: None, ..Settings::alone("", policies) }).await;
    let envoy = Envoy::start(daemon.grpc_address()).await;
    envoy.api().get_with("/hit", &[("x-tenant", "42")]).await.expect("an answer");
    envoy.api().get("/spared").await.expect("an answer");
    for line in ["/hit\" 200 - reason=- would_deny=trial\n", "/spared\" 200 - reason=- would_deny=-\n"] {
        eventually(line, HANG, || async { hold(envoy.log().contains(line), || envoy.log()) }).await;
    }
}

/// Envoy's back-off may grow to `max_interval` before each retry.
#[test]
fn the_examples_back_off_for_at_most_30_ms_in_all_and_lift_the_timeout_of_a_try() {
    let envoy = "/static_resources/listeners/0/filter_chains/0/filters/0/typed_config/http_filters/1";
    for (example, filter) in [("envoy", envoy), ("gateways/istio", "/spec/configPatches/0/patch/value")] {
        let config = yaml(&file(&format!("deploy/{example}.yaml")));
        let filter = config.pointer(filter).expect("the filter");
        let service = &filter["typed_config"]["rate_limit_service"]["grpc_service"];
        let retries = service["retry_policy"]["num_retries"].as_f64().expect("a number");
        let interval = service["retry_policy"]["retry_back_off"]["max_interval"].as_str().expect("a time");
        let seconds: f64 = interval.trim_end_matches('s').parse().expect("seconds");
        assert!(retries * seconds <= 0.03, "{example}: {retries} times {interval}");
        let lifted = serde_json::json!([{ "key": "x-envoy-upstream-rq-per-try-timeout-ms", "value": "0" }]);
        assert_eq!(service["initial_metadata"], lifted, "{example}");
    }
}

/// With a back-off that grows, Envoy's timeout would end the request long before its fiftieth retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_waits_for_its_only_daemon_if_that_is_slow_but_not_if_it_is_gone() {
    let sockets = tempfile::tempdir().expect("a folder");
    for socket in [Some(sockets.path().join("grpc")), None] {
        let redis = Redis::start().await;
        let mut settings = Settings::alone(&redis.url(), POLICIES);
        let listen = socket.as_ref().map(|path| format!("unix:{}", path.display()));
        settings.env.extend(listen.map(|listen| ("QUORATE_LISTEN__GRPC".to_owned(), listen)));
        let mut daemon = Daemon::start(settings).await;
        let (grpc, admin) = (daemon.grpc_address(), free_address());
        let envoy = Envoy::start_with(grpc, |config| {
            let tcp =
                |port: u16| format!("{{ socket_address: {{ address: 127.0.0.1, port_value: {port} }} }}");
            let own = tcp(grpc.port());
            let pipe = socket.as_ref().map(|path| format!("{{ pipe: {{ path: {} }} }}", path.display()));
            let config = replaced(&config, &own, pipe.as_deref().unwrap_or(&own));
            let config = replaced(&config, "failure_mode_deny: false", "failure_mode_deny: true");
            let config = replaced(&config, "num_retries: 7", "num_retries: 50");
            format!("{config}admin: {{ address: {} }}\n", tcp(admin.port()))
        })
        .await;
        let status =
            async || envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("an answer").status;
        let counted = async |name: &str| {
            let stats = Api::new(admin).get("/stats").await.expect("Envoy's statistics").text;
            let prefix = format!("cluster.quorate.{name}: ");
            let count = stats.lines().find_map(|line| line.strip_prefix(&prefix)).expect("the counter");
            count.parse::<u64>().expect("a number")
        };

        redis.cli(&["CLIENT", "PAUSE", "300"]).await;
        assert_eq!(status().await, 200, "{socket:?}");
        assert_eq!(counted("upstream_rq_per_try_timeout").await, 0, "{socket:?}");

        daemon.kill();
        let before = counted("upstream_rq_retry").await;
        assert_eq!(status().await, 500, "{socket:?}");
        assert_eq!(counted("upstream_rq_retry").await - before, 50, "{socket:?}");
    }
}

/// Waits until `daemon` decides Envoy's requests. Only its own share of a `split` quota shows their cost.
async fn is_asked(envoy: &Envoy, daemon: &Daemon, tenant: &str) {
    eventually(tenant, hang_or(Duration::from_secs(60)), || async {
        let left = || async { daemon.api().fresh().check("api", &[("tenant", tenant)], 0).await.remaining() };
        let before = left().await;
        for _ in 0..10 {
            let answer = envoy.api().get_with("/", &[("x-tenant", tenant)]).await?;
            hold(answer.status == 200, || format!("{answer:?}"))?;
        }
        let after = left().await;
        hold(after + 10 == before, || format!("its share went from {before} to {after}"))
    })
    .await;
}

/// Three regions, and an Envoy in the first whose second choice is the second. `blocked` has a limit of 0.
async fn with_a_second_region() -> (Cluster, Envoy) {
    let (cluster, envoy) = with_first_choices(&[]).await;
    is_asked(&envoy, &cluster.daemons[0], "at-first").await;
    (cluster, envoy)
}

/// Like [`with_a_second_region`], but Envoy takes the daemons of these regions for further local ones.
async fn with_first_choices(regions: &[usize]) -> (Cluster, Envoy) {
    let policies = "policies:
  - { name: none, domain: api, match: [ { key: tenant, value: blocked } ], limit: { quota: 0, per: year }, mode: strict }
  - { name: calls, domain: api, match: [ { key: tenant } ], limit: { quota: 900000, per: year }, mode: split }";
    let cluster = Cluster::start(Plan { policies: policies.into(), ..Plan::default() }).await;
    let second = format!("port_value: {} ", cluster.daemons[1].grpc_address().port());
    let envoy = Envoy::start_impatient(cluster.daemons[0].grpc_address(), |config| {
        let (head, commented) = config.split_at(config.find("#   - priority: 1").expect("a second priority"));
        let own = head.lines().find(|line| line.contains("&local")).expect("the local endpoint");
        let port = |region: usize| format!("port_value: {} ", cluster.daemons[region].grpc_address().port());
        let further =
            regions.iter().map(|region| own.replace("&local ", "").replace(&port(0), &port(*region)));
        let local: Vec<String> = [own.to_owned()].into_iter().chain(further).collect();
        head.replace(own, &local.join("\n"))
            + &commented.replace("# ", "").replace("port_value: 8011 ", &second)
    })
    .await;
    (cluster, envoy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoy_asks_the_second_region_while_the_first_lacks_its_redis_or_its_daemon() {
    let (mut cluster, envoy) = with_a_second_region().await;
    cluster.redis[0].freeze();
    is_asked(&envoy, &cluster.daemons[1], "without-redis").await;
    cluster.redis[0].thaw();
    is_asked(&envoy, &cluster.daemons[0], "with-redis-again").await;

    cluster.daemons[0].kill();
    is_asked(&envoy, &cluster.daemons[1], "without-the-daemon").await;
}

/// Sends requests for the three seconds in which health checks notice a fault. A daemon must decide each.
async fn all_get(envoy: &Envoy, tenant: &str, status: u16, fault: &str) {
    let api = &envoy.api();
    let requests = (0..60).map(|index| async move {
        tokio::time::sleep(Duration::from_millis(50 * index)).await;
        api.get_with("/", &[("x-tenant", tenant)]).await.expect("an answer")
    });
    let mut wrong = join_all(requests).await;
    wrong.retain(|answer| answer.status != status || (status == 200 && answer.header("ratelimit").is_none()));
    assert!(wrong.is_empty(), "{fault}: {} of 60 are like {:?}", wrong.len(), wrong.first());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_lets_nothing_pass_unchecked_while_a_daemon_can_decide() {
    every_request_is_decided_through_faults().await;
}

/// Only in a long test does Envoy have the shipped timeouts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoy_finds_a_daemon_that_can_decide_within_the_shipped_timeouts() {
    every_request_is_decided_through_faults().await;
}

async fn every_request_is_decided_through_faults() {
    let (mut cluster, envoy) = with_a_second_region().await;

    cluster.daemons[0].signal(Signal::STOP);
    let fault = "the daemon hangs";
    tokio::join!(all_get(&envoy, "blocked", 429, fault), all_get(&envoy, "lawful", 200, fault));
    cluster.daemons[0].signal(Signal::CONT);
    is_asked(&envoy, &cluster.daemons[0], "thawed").await;

    cluster.redis[0].freeze();
    cluster.daemons[1].signal(Signal::STOP);
    all_get(&envoy, "blocked", 429, "Redis and the other region hang").await;
    cluster.daemons[1].signal(Signal::CONT);
    is_asked(&envoy, &cluster.daemons[1], "elsewhere").await;
    cluster.redis[0].thaw();
    is_asked(&envoy, &cluster.daemons[0], "back").await;

    cluster.daemons[0].kill();
    let fault = "the daemon is killed";
    tokio::join!(all_get(&envoy, "blocked", 429, fault), all_get(&envoy, "lawful", 200, fault));
    cluster.redis[1].freeze();
    all_get(&envoy, "blocked", 429, "only a daemon without Redis is left").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoy_asks_the_healthy_neighbour_of_a_daemon_that_hangs_before_another_region() {
    let (cluster, envoy) = with_first_choices(&[2]).await;
    let left = async |region: usize, tenant: &str| {
        cluster.daemons[region].api().fresh().check("api", &[("tenant", tenant)], 0).await.remaining()
    };
    let share = left(1, "lawful").await;
    eventually("Envoy asks both local daemons", Duration::from_secs(60), || async {
        envoy.api().get_with("/", &[("x-tenant", "at-first")]).await?;
        let both = [left(0, "at-first").await, left(2, "at-first").await];
        hold(both.iter().all(|left| *left < share), || format!("{both:?} of {share}"))
    })
    .await;
    cluster.daemons[0].signal(Signal::STOP);
    all_get(&envoy, "lawful", 200, "one of two daemons hangs").await;
    assert_eq!(left(1, "lawful").await, share, "the other region was asked");
}
