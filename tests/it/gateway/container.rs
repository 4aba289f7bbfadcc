//! Standalone pods: several on one Redis, replaced at will, with a gateway's certificates and ports.

use super::pod::{Pod, SOON, certificate, mount};
use super::resources::{AI_DOMAIN, ai_gateway};
use super::xds::ManagementServer;
use crate::support::client::{Api, Grpc, descriptor, rls_request};
use crate::support::envoy::Envoy;
use crate::support::redis::Redis;
use crate::support::tools::yaml;
use crate::support::{HANG, eventually, free_address, hold};
use futures::future::join_all;
use quorate_os::tls::TlsFiles;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

fn limits(amount: u32) -> String {
    format!(
        "domain: d\ndescriptors: [{{ key: k, rate_limit: {{ unit: year, requests_per_unit: {amount} }} }}]"
    )
}

/// Sends 20 requests to each pod at once, and counts those that pass.
async fn admitted(pods: &[&Pod]) -> usize {
    let answers = join_all(pods.iter().flat_map(|pod| (0..20).map(|_| pod.ask("d", "k=v")))).await;
    assert!(answers.iter().all(|answer| [200, 429].contains(&answer.status)), "{answers:?}");
    answers.iter().filter(|answer| answer.status == 200).count()
}

#[tokio::test]
async fn pods_share_their_counts_and_can_be_replaced() {
    let (mut redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), &limits(50));
    let folder = ("RUNTIME_ROOT", root.path().to_str().unwrap());
    let (mut first, second) = (Pod::start(&redis, &[folder]).await, Pod::start(&redis, &[folder]).await);
    assert_eq!(admitted(&[&first, &second]).await, 40);
    first.process.signal(Signal::TERM);
    assert!(first.process.ended(HANG).await.success());
    drop(second);

    let statsd = tokio::net::TcpListener::bind(free_address()).await.unwrap();
    let (port, metrics) = (statsd.local_addr().unwrap().port().to_string(), free_address());
    let metrics_address = metrics.to_string();
    let monitored = [
        folder,
        ("STATSD_HOST", "127.0.0.1"),
        ("STATSD_PORT", &port),
        ("STATS_FLUSH_INTERVAL", "0.2s"),
        ("USE_PROMETHEUS", "true"),
        ("PROMETHEUS_ADDR", &metrics_address),
        ("REDIS_HEALTH_CHECK_ACTIVE_CONNECTION", "true"),
    ];
    let (third, fourth) = (Pod::start(&redis, &monitored).await, Pod::start(&redis, &[folder]).await);
    assert_eq!(admitted(&[&third, &fourth]).await, 10);
    let total = "ratelimit.service.rate_limit.d.k.total_hits:";
    assert!(third.debug.get("/stats").await.unwrap().text.contains(&format!("{total} 20\n")));
    let scraped = Api::new(metrics).get("/metrics").await.unwrap().text;
    assert!(scraped.contains("policy=\"d.k\"") && !scraped.contains("quorate_raft_"), "{scraped}");
    eventually("a flush has the hits", HANG, || async {
        let (mut flush, _) = tokio::time::timeout(HANG, statsd.accept()).await.unwrap().unwrap();
        let mut lines = String::new();
        flush.read_to_string(&mut lines).await.unwrap();
        hold(lines.contains(total) && lines.ends_with("|c\n"), || lines)
    })
    .await;

    mount(root.path(), &limits(99).replace("year", "yaer"));
    third.logs("limits.yaml:2:").await;
    assert_eq!(admitted(&[&third, &fourth]).await, 0);
    mount(root.path(), &limits(57));
    join_all([&third, &fourth].map(|pod| pod.has_limit("requests_per_unit=57"))).await;
    assert_eq!(admitted(&[&third, &fourth]).await, 7);

    // Without Redis the caller's failure mode decides. A Redis without data starts new counts.
    redis.kill();
    let mut grpc = Grpc::connect(&format!("http://{}", fourth.grpc)).await;
    let error = grpc.ask(rls_request("d", vec![descriptor(&[("k", "v")])])).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable);
    eventually("the pod that watches Redis is unhealthy", HANG, || async {
        hold(third.http.get("/healthcheck").await?.status == 500, String::new)
    })
    .await;
    assert_eq!(fourth.http.get("/healthcheck").await.unwrap().status, 200);
    redis.up().await;
    // One after the other, or the faster pod could use the limit up meanwhile.
    for pod in [&third, &fourth] {
        eventually("the pod counts again", HANG, || async {
            let answer = pod.ask("d", "k=v").await;
            hold(answer.status == 200, || format!("{answer:?}"))
        })
        .await;
    }
}

/// Makes Envoy ask over TLS as Envoy AI Gateway does: once before a request, and once with its tokens.
fn as_ai_gateway(config: &str, tls: &TlsFiles) -> String {
    let constant =
        |key, value| json!({ "generic_key": { "descriptor_key": key, "descriptor_value": value } });
    let user = |key| json!({ "request_headers": { "header_name": "x-user", "descriptor_key": key } });
    let default = json!({ "header_value_match": {
        "descriptor_key": "rule-1-match--1",
        "descriptor_value": "rule-1-match--1",
        "headers": [{ "name": "x-user", "present_match": true }],
    } });
    let rate_limits = [user("rule-0-x-user-match-0"), default].into_iter().flat_map(|bucket| {
        let actions = json!([
            constant("backend_name", "default/llm"),
            constant("model_name_override", "small"),
            bucket
        ]);
        let tokens = json!({ "format": "%DYNAMIC_METADATA(llm:tokens)%" });
        [
            json!({ "actions": actions }),
            json!({ "actions": actions, "hits_addend": tokens, "apply_on_stream_done": true }),
        ]
    });
    let extension = |name| format!("type.googleapis.com/envoy.extensions.{name}");
    let mut config = yaml(config);
    let manager =
        &mut config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"];
    manager["route_config"]["virtual_hosts"][0]["typed_per_filter_config"] = json!({
        "envoy.filters.http.ratelimit": {
            "@type": extension("filters.http.ratelimit.v3.RateLimitPerRoute"),
            "domain": AI_DOMAIN,
            "rate_limits": rate_limits.collect::<Value>(),
        },
    });
    // Each byte of the service's response stands for a token.
    let counter = json!({ "name": "tokens", "typed_config": {
        "@type": extension("filters.http.header_to_metadata.v3.Config"),
        "response_rules": [{
            "header": "content-length",
            "on_header_present": { "metadata_namespace": "llm", "key": "tokens", "type": "NUMBER" },
        }],
    } });
    manager["http_filters"].as_array_mut().unwrap().insert(0, counter);
    config["static_resources"]["clusters"][1]["transport_socket"] = json!({ "name": "tls", "typed_config": {
        "@type": extension("transport_sockets.tls.v3.UpstreamTlsContext"),
        "common_tls_context": { "validation_context": { "trusted_ca": { "filename": tls.ca } } },
    } });
    config.to_string().replace("\"6s\"", "\"5s\"")
}

#[tokio::test]
#[ignore = "long"]
async fn a_pod_follows_xds_over_mutual_tls_and_charges_tokens_after_the_response() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    let tls = certificate(folder.path());
    let mut server = ManagementServer::start(Some(tls.clone())).await;
    let [cert, key, ca] = [&tls.cert, &tls.key, tls.ca.as_ref().unwrap()].map(|path| path.to_str().unwrap());
    let url = server.address.to_string();
    let variables = [
        ("CONFIG_TYPE", "GRPC_XDS_SOTW"),
        ("CONFIG_GRPC_XDS_SERVER_URL", &url),
        ("CONFIG_GRPC_XDS_NODE_ID", "ai"),
        ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "true"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_CERT", cert),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_KEY", key),
        ("CONFIG_GRPC_XDS_SERVER_TLS_CACERT", ca),
        ("GRPC_SERVER_USE_TLS", "true"),
        ("GRPC_SERVER_TLS_CERT", cert),
        ("GRPC_SERVER_TLS_KEY", key),
        ("FORCE_START_WITHOUT_INITIAL_CONFIG", "true"),
        ("CONFIG_GRPC_XDS_SERVER_TLS_SAN", "localhost"),
    ];
    Pod::spawn(&redis, &variables[..variables.len() - 1]).logs("not valid for name").await;
    let pod = Pod::start(&redis, &variables).await;
    assert_eq!(pod.ask(AI_DOMAIN, "k=v").await.status, 503, "there is no configuration yet");
    server.push("ai", &[ai_gateway(4, 10)]).await.unwrap();
    pod.has_limit("requests_per_unit=10, shadow_mode: false, quota_mode: true").await;

    // A request costs 1, and 6 more afterwards. The second passes on the default bucket alone.
    let envoy = Envoy::start_with(pod.grpc, |config| as_ai_gateway(&config, &tls)).await;
    let status = async |user| envoy.api().get_with("/", &[("x-user", user)]).await.unwrap().status;
    for total in [7, 14] {
        assert_eq!(status("a").await, 200);
        eventually("the tokens are charged", SOON, || async {
            let stats = pod.debug.get("/stats").await?.text;
            hold(stats.contains(&format!("match--1.total_hits: {total}\n")), || stats.clone())
        })
        .await;
    }
    assert_eq!((status("a").await, status("b").await), (429, 200));

    server.kill().await;
    drop(pod);
    let successor = Pod::start(&redis, &variables).await;
    successor.has_limit("requests_per_unit=10").await;
    let spent = "backend_name=default/llm,model_name_override=small,rule-0-x-user-match-0=a";
    assert_eq!(successor.ask(AI_DOMAIN, spent).await.status, 429);
}
