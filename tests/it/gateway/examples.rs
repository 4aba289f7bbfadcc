//! The examples of `deploy/gateways` and `docs/gateways.md`, behind a real Envoy.
//!
//! No gateway's controller runs here. Each test translates the example into Envoy's terms in its place.

use super::pod::{Pod, SOON, certificate, mount};
use super::resources::{AI_DOMAIN, LISTENER, ROUTE, ai_gateway, envoy_gateway};
use super::xds::ManagementServer;
use crate::support::daemon::{Daemon, Settings};
use crate::support::envoy::{Envoy, TENANT, with_actions};
use crate::support::redis::Redis;
use crate::support::tools::{file, yaml};
use crate::support::{eventually, hold};
use serde_json::{Value, json};

const FIVE_PASS: [u16; 6] = [200, 200, 200, 200, 200, 429];
const MANAGER: &str = "/static_resources/listeners/0/filter_chains/0/filters/0/typed_config";

/// The `spec` of an example's object.
fn spec(example: &str, kind: &str) -> Value {
    let text = file(&format!("deploy/gateways/{example}.yaml"));
    text.split("\n---\n").map(yaml).find(|object| object["kind"] == kind).expect(kind)["spec"].take()
}

/// A container's variables, without its Redis.
fn variables(container: &Value) -> Vec<(&str, &str)> {
    let all = container["env"].as_array().unwrap().iter();
    let all = all.map(|variable| (variable["name"].as_str().unwrap(), variable["value"].as_str().unwrap()));
    all.filter(|(name, _)| *name != "REDIS_URL").collect()
}

fn header(name: &Value, key: &Value) -> Value {
    json!({ "request_headers": { "header_name": name, "descriptor_key": key } })
}

fn constant(key: &str, value: &str) -> Value {
    json!({ "generic_key": { "descriptor_key": key, "descriptor_value": value } })
}

/// An Envoy that sends one descriptor, and has these settings in its filter.
async fn envoy(pod: &Pod, filter: &Value, actions: &Value) -> Envoy {
    Envoy::start_with(pod.grpc, |config| {
        let mut config = yaml(&config);
        let manager = config.pointer_mut(MANAGER).unwrap();
        let host = &mut manager["route_config"]["virtual_hosts"][0];
        host["routes"] = json!([{ "match": { "prefix": "/" }, "route": { "cluster": "service" } }]);
        host["rate_limits"] = json!([{ "actions": actions }]);
        let mut filters = manager["http_filters"].as_array_mut().unwrap().iter_mut();
        let own = &mut filters.find(|f| f["name"] == "envoy.filters.http.ratelimit").unwrap()["typed_config"];
        own.as_object_mut().unwrap().extend(filter.as_object().unwrap().clone());
        (own["timeout"], own["failure_mode_deny"]) = (json!("8s"), json!(true));
        let cluster = own["rate_limit_service"]["grpc_service"]["envoy_grpc"]["cluster_name"].clone();
        let service = &mut config["static_resources"]["clusters"][1];
        (service["name"], service["health_checks"]) = (cluster, json!([]));
        config.to_string()
    })
    .await
}

async fn statuses(envoy: &Envoy, tenant: &str) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in FIVE_PASS {
        statuses.push(envoy.api().get_with("/", &[("x-tenant", tenant)]).await.unwrap().status);
    }
    statuses
}

/// A member with the page's `policies` line for `gateway`, in which local `places` replace the cluster's.
async fn member(redis: &Redis, gateway: &str, places: &[(&str, &str)]) -> Daemon {
    let page = file("docs/gateways.md");
    let line = page.split_once(&format!("   # {gateway}\n")).unwrap().1.lines().next().unwrap().trim();
    let more = places.iter().fold(format!("{line}\n"), |line, (documented, local)| {
        assert!(line.contains(documented), "{line}");
        line.replace(documented, local)
    });
    let mut settings = Settings { more, region: "us-east".into(), ..Settings::alone(&redis.url(), "") };
    settings.regions.iter_mut().for_each(|(name, _)| *name = "us-east".into());
    settings.env.push(("QUORATE_CLUSTER__NAME".into(), "prod".into()));
    Daemon::start(settings).await
}

/// Starts a pod with the page's variables for a replica, and waits until `member` lists it.
async fn replica(redis: &Redis, member: &Daemon, before: &[(&str, &str)]) -> Pod {
    let page = file("docs/gateways.md");
    let words = page.split_whitespace().filter(|word| word.starts_with("QUORATE_"));
    let added: Vec<_> = words.filter_map(|word| word.split_once('=')).collect();
    let values = yaml(&file("deploy/gateways/envoy-gateway-replica.values.yaml"));
    let container = "/config/envoyGateway/provider/kubernetes/rateLimitDeployment/container";
    assert_eq!(variables(values.pointer(container).unwrap()), added);
    let admin = crate::support::free_address().to_string();
    let local = [("REDIS_TIMEOUT", "5s"), ("QUORATE_LISTEN__ADMIN", &admin)];
    let pod = Pod::start(redis, &[before, &added, &local].concat()).await;
    eventually("the member lists the pod", SOON, || async {
        let region = member.state().await?["regions"]["us-east"].to_string();
        hold(region.contains("\"replicas\":[{"), || region)
    })
    .await;
    pod
}

/// The filter settings and descriptor of each gateway that uses `deploy/gateways/service`.
fn gateways() -> [(&'static str, Value, Value); 4] {
    let port = &spec("service/ratelimit", "Service")["ports"][0]["port"];
    let patch = |index: usize| spec("istio", "EnvoyFilter")["configPatches"][index]["patch"]["value"].take();
    assert!(patch(0).to_string().contains(&format!("|{port}||ratelimit.ratelimit.svc")));
    let istio = ("istio", patch(0)["typed_config"].take(), patch(1)["rate_limits"][0]["actions"].take());

    let text = file("deploy/gateways/contour.yaml");
    let settings = yaml(text.lines().find_map(|line| line.strip_prefix("#   rateLimitService: ")).unwrap());
    assert_eq!(&spec("contour", "ExtensionService")["services"][0]["port"], port);
    let policy = &spec("contour", "HTTPProxy")["virtualhost"]["rateLimitPolicy"];
    let entry = &policy["global"]["descriptors"][0]["entries"][0]["requestHeader"];
    let with =
        |name, settings: &Value, action| (name, json!({ "domain": settings["domain"] }), json!([action]));
    let contour = with("contour", &settings, header(&entry["headerName"], &entry["descriptorKey"]));

    let settings = spec("emissary", "RateLimitService");
    assert_eq!(settings["service"], format!("ratelimit.ratelimit:{port}"));
    let labels = &spec("emissary", "Mapping")["labels"][settings["domain"].as_str().unwrap()];
    let entry = &labels[0]["per_tenant"][0]["request_headers"];
    let emissary = with("emissary", &settings, header(&entry["header_name"], &entry["key"]));

    let settings = &spec("kgateway", "GatewayExtension")["rateLimit"];
    assert_eq!(&settings["grpcService"]["backendRef"]["port"], port);
    let entry = &spec("kgateway", "TrafficPolicy")["rateLimit"]["global"]["descriptors"][0]["entries"][0];
    [istio, contour, emissary, with("kgateway", settings, header(&entry["header"], &entry["header"]))]
}

#[tokio::test]
#[ignore = "long"]
async fn gateways_with_a_config_map_are_limited_by_a_pod_and_then_by_a_replica() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    let container = &spec("service/ratelimit", "Deployment")["template"]["spec"]["containers"][0];
    let local = |path: &str| format!("{}{path}", root.path().display());
    let mounted = container["volumeMounts"][0]["mountPath"].as_str().unwrap();
    // No window may end during the test.
    let limits = file("deploy/gateways/service/limits.yaml").replace("unit: day", "unit: year");
    mount(local(mounted).strip_suffix("/config").unwrap().as_ref(), &limits);
    let mut variables = variables(container);
    let data = local(variables.iter().find(|(name, _)| *name == "RUNTIME_ROOT").unwrap().1);
    variables.push(("RUNTIME_ROOT", &data));

    let pod = Pod::start(&redis, &variables).await;
    pod.has_limit("api.tenant").await;
    for (name, filter, actions) in gateways() {
        assert_eq!(statuses(&envoy(&pod, &filter, &actions).await, name).await, FIVE_PASS, "{name}");
    }
    assert!(pod.debug.get("/stats").await.unwrap().text.contains("api.tenant.total_hits: 18"));

    let member = member(&redis, "The others", &[(mounted, &local(mounted))]).await;
    let pod = replica(&redis, &member, &variables).await;
    let plain = Envoy::start_with(pod.grpc, |config| {
        with_actions(&config, &[TENANT]).replace("timeout: 6s", "timeout: 8s")
    })
    .await;
    assert_eq!(statuses(&plain, "envoy").await, FIVE_PASS);
    assert_eq!(member.api().check_descriptors("api", &[&[("tenant", "envoy")]], 1).await.status, 429);
    assert!(redis.keys().await.iter().all(|key| key.starts_with("q2:")), "backing out relies on this");
}

#[tokio::test]
#[ignore = "long"]
async fn envoy_gateways_pod_serves_as_a_replica_of_the_member_that_follows_it() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    let tls = certificate(folder.path());
    let server = ManagementServer::start(Some(tls.clone())).await;
    let rule = &spec("envoy-gateway", "BackendTrafficPolicy")["rateLimit"]["global"]["rules"][0];
    let amount = serde_json::from_value(rule["limit"]["requests"].clone()).unwrap();
    server.set("envoy-ratelimit", &[envoy_gateway(&[amount])]);
    let address = format!("localhost:{}", server.address.port());
    let places = [
        ("envoy-gateway.envoy-gateway-system:18001", &*address),
        ("/certs/ca.crt", tls.ca.as_ref().unwrap().to_str().unwrap()),
        ("/certs/tls.crt", tls.cert.to_str().unwrap()),
        ("/certs/tls.key", tls.key.to_str().unwrap()),
    ];
    let member = member(&redis, "Envoy Gateway", &places).await;
    let variables = [("CONFIG_TYPE", "GRPC_XDS_SOTW"), ("CONFIG_GRPC_XDS_SERVER_URL", &*address)];
    let pod = replica(&redis, &member, &variables).await;
    let tenant = header(&rule["clientSelectors"][0]["headers"][0]["name"], &json!("rule-0-match-0"));
    let envoy = envoy(&pod, &json!({ "domain": LISTENER }), &json!([constant(ROUTE, ROUTE), tenant])).await;
    assert_eq!(statuses(&envoy, "a").await, FIVE_PASS);
}

#[tokio::test]
#[ignore = "long"]
async fn the_ai_gateways_quota_holds_in_a_pod_and_in_a_replica() {
    let (redis, server) = (Redis::start().await, ManagementServer::start(None).await);
    server.set("envoy-ai-gateway-ratelimit", &[ai_gateway(1, 5)]);
    let container = &spec("envoy-ai-gateway", "Deployment")["template"]["spec"]["containers"][0];
    let (mut variables, address) = (variables(container), server.address.to_string());
    let url = variables.iter_mut().find(|(name, _)| *name == "CONFIG_GRPC_XDS_SERVER_URL").unwrap();
    let documented = std::mem::replace(&mut url.1, &address);
    let member = member(&redis, "Envoy AI Gateway", &[(documented, &address)]).await;
    let quota = spec("envoy-ai-gateway", "QuotaPolicy");
    let actions = json!([
        constant("backend_name", &format!("default/{}", quota["targetRefs"][0]["name"].as_str().unwrap())),
        constant("model_name_override", quota["perModelQuotas"][0]["modelName"].as_str().unwrap()),
        // A header carries the bucket's name, so that Envoy's readiness check spends nothing.
        header(&json!("x-tenant"), &json!("rule-1-match--1")),
    ]);
    for pod in [Pod::start(&redis, &variables).await, replica(&redis, &member, &variables).await] {
        let envoy = envoy(&pod, &json!({ "domain": AI_DOMAIN }), &actions).await;
        assert_eq!(statuses(&envoy, "rule-1-match--1").await, FIVE_PASS);
    }
}
