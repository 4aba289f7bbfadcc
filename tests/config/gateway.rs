//! The environment of envoyproxy/ratelimit's container, `policies` as a mapping, and the defaults file.

use quorate_config::envoy_ratelimit::{Defaults, from_files};
use quorate_config::{Config, StoreConfig, ratelimit_env};
use quorate_quota::policy::{OnStoreFailure, Policy};
use std::path::Path;

const REGION: &str = "region: a\ncluster: { name: c, regions: { a: 'http://127.0.0.1:1' } }\n";

/// `variables` are separated by spaces.
fn load(text: Option<&str>, variables: &str) -> Result<(Config, String), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text.unwrap_or_default()).unwrap();
    let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
    let environment: Vec<_> = pairs.map(|(name, value)| (name.into(), value.into())).collect();
    let loaded = ratelimit_env::load(text.map(|_| file.path()), &environment);
    loaded.map(|(config, notes)| (config, notes.join("\n"))).map_err(|error| error.to_string())
}

fn redis_url(config: &Config) -> &str {
    let StoreConfig::Redis(redis) = &config.store else { panic!("no Redis") };
    redis.url.expose()
}

fn policies(descriptors: &str) -> Vec<Policy> {
    from_files(&[("f".into(), format!("domain: d\ndescriptors: [{descriptors}]"))]).unwrap().policies
}

#[test]
fn the_defaults_are_those_of_ratelimit() {
    let (config, notes) = load(None, "PORT= REDIS_PORT=tcp://redis:6379").unwrap();
    let options = config.ratelimit.unwrap();
    let ports = format!("{} {} {}", config.listen.http, config.listen.grpc, options.debug);
    assert_eq!(ports, "[::]:8080 [::]:8081 [::]:6070");
    assert_eq!(config.gateway.unwrap().sources[0].origin(), "/srv/runtime_data/current/config");
    assert!(options.standalone && options.statsd.is_none() && notes.is_empty());
}

#[test]
fn redis_variables_become_one_url() {
    for (variables, url) in [
        ("REDIS_URL=/run/r.sock REDIS_AUTH=p", "redis+unix://:p@localhost/run/r.sock"),
        ("REDIS_URL=r:1 REDIS_TLS=true REDIS_AUTH=u:p@:/", "rediss://u:p%40%3A%2F@r:1"),
        ("REDIS_URL=redis://r:1/3", "redis://r:1/3"),
        ("REDIS_URL=a:1,b:2 REDIS_TYPE=CLUSTER", "redis-cluster://a:1,b:2"),
        (
            "REDIS_URL=main,a:1,b:2 REDIS_TYPE=sentinel REDIS_SENTINEL_AUTH=s&t",
            "redis-sentinel://a:1,b:2?sentinelServiceName=main&sentinelPassword=s%26t",
        ),
    ] {
        assert_eq!(redis_url(&load(None, variables).unwrap().0), url);
    }
}

#[test]
fn authorities_and_node_metadata_are_read_as_ratelimit_reads_them() {
    let authority = |variables: &str| {
        let (config, _) = load(None, &format!("REDIS_URL=r:1 REDIS_TLS=true {variables}")).unwrap();
        let StoreConfig::Redis(redis) = config.store else { panic!("no Redis") };
        redis.tls.unwrap().ca.display().to_string()
    };
    let identity = "REDIS_TLS_CLIENT_CERT=/c REDIS_TLS_CLIENT_KEY=/k";
    assert_eq!(authority(&format!("SSL_CERT_FILE=/system {identity}")), "/system");
    assert_eq!(authority("SSL_CERT_FILE=/system REDIS_TLS_CACERT=/own"), "/own");
    let (config, _) = load(None, "CONFIG_TYPE=GRPC_XDS_SOTW CONFIG_GRPC_XDS_NODE_METADATA=a:b,c=d").unwrap();
    let sources = format!("{:?}", config.gateway.unwrap().sources);
    assert!(sources.contains(r#""c""#) && !sources.contains("a:b"), "{sources}");
}

#[test]
fn an_invalid_or_unsupported_variable_is_named() {
    for variables in [
        "BACKEND_TYPE=memcache",
        "REDIS_PERSECOND=true",
        "GRPC_CLIENT_TLS_SAN=envoy",
        "SHADOW_MODE=yes",
        "PORT=70000",
        "CONFIG_TYPE=xds",
        "REDIS_TIMEOUT=5",
        "REDIS_URL=r:x REDIS_AUTH=secret",
        "GRPC_SERVER_TLS_CERT= GRPC_SERVER_USE_TLS=true",
        "TRACING_EXPORTER_PROTOCOL= TRACING_ENABLED=true",
        "PROMETHEUS_PATH=/{x USE_PROMETHEUS=true",
        "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS=secret CONFIG_TYPE=GRPC_XDS_SOTW",
    ] {
        let error = load(None, variables).unwrap_err();
        assert!(
            error.starts_with(variables.split('=').next().unwrap()) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn an_own_file_wins_and_unused_variables_are_reported() {
    let file = format!("{REGION}store: {{ redis: {{ url: 'redis://own' }} }}\npolicies: p.yaml");
    let (config, notes) =
        load(Some(&file), "REDIS_URL=r:1 RUNTIME_ROOT=/data PORT=81 REDIS_POOL_SIZE=9").unwrap();
    assert_eq!((redis_url(&config), &*config.listen.http.to_string()), ("redis://own", "[::]:81"));
    assert!(config.gateway.is_none() && !config.ratelimit.unwrap().standalone);
    let named: Vec<_> = notes.lines().filter_map(|note| note.split(": not used").next()).collect();
    assert_eq!(named, ["REDIS_URL", "RUNTIME_ROOT", "REDIS_POOL_SIZE"]);
}

#[test]
fn sources_are_validated() {
    let read = |policies: &str| load(Some(&format!("{REGION}policies: {policies}")), "");
    let (config, _) =
        read("{ envoy_ratelimit: f, xds: [{ url: 'a:1' }, { url: 'b:2', node: ai }] }").unwrap();
    assert_eq!(config.gateway.unwrap().sources.len(), 3);
    for (policies, problem) in [
        ("{ defaults: d }", "has 0 sources"),
        ("{ xds: [{ url: 'a:1' }, { url: 'b:1' }] }", "`envoy-ratelimit` twice"),
        ("{ xds: { url: 'https://a:1' } }", "add `tls"),
        ("{ xds: { url: 'a:1', tls: { ca: c, cert: c } } }", "`policies.xds.tls.key` is missing"),
    ] {
        assert!(read(policies).unwrap_err().contains(problem), "{policies}");
    }
}

#[test]
fn names_are_unique_and_independent_of_the_order() {
    let long = |end| format!("{{ key: k, value: {}{end} }}", "x".repeat(200));
    let fixed = ["{ key: a_b }", "{ key: a, value: b }", "{ key: 'a b' }", "{ key: a-b }"].map(String::from);
    let mut descriptors = [&fixed[..], &[long(1), long(2)]].concat();
    let forward = policies(&descriptors.join(", "));
    descriptors.reverse();
    assert_eq!(policies(&descriptors.join(", ")), forward);
    let text = quorate_config::print::policies(&forward);
    assert_eq!(quorate_config::policies::parse(Path::new("p"), &text, None).unwrap().len(), 6);
}

#[test]
fn the_first_matching_default_applies() {
    let parse = |text| Defaults::parse(Path::new("defaults.yaml"), text, Some(&["a".into()]));
    let text = "defaults: [{ name: '*.a', mode: approximate, max_overshoot: 5% }, { domain: other, mode: split }, \
                { name: '*a', mode: split, on_store_failure: local }]";
    let limits = ["a", "ba", "c"].map(|key| format!("{{ key: {key}, rate_limit: {{ unit: day }} }}"));
    let applied: Vec<_> =
        policies(&limits.join(", ")).iter().map(|p| parse(text).unwrap().apply(p, false)).collect();
    assert_eq!(applied.iter().map(Policy::mode_name).collect::<Vec<_>>(), ["approximate", "split", "strict"]);
    assert_eq!(applied[1].on_store_failure, OnStoreFailure::Deny, "a quota has no local bucket");
    for invalid in ["defaults: [{ on_store_failure: allow }]", "defaults: [{ weights: { b: 1 } }]"] {
        assert!(parse(invalid).unwrap_err().to_string().starts_with("defaults.yaml:1:"));
    }
}
