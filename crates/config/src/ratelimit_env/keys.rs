//! Translates the variables of envoyproxy/ratelimit that have an equivalent key in `region.yaml`.

use super::variables::Variables;
use crate::decode::format_duration;
use crate::yaml::Value;
use std::time::Duration;

/// Where the container image keeps the public certificate authorities.
const SYSTEM_CA: &str = "/etc/ssl/certs/ca-certificates.crt";
const REDIS_SOCKET_DEFAULT: &str = "/var/run/nutcracker/ratelimit.sock";
const REDIS_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The environment variables from which the Redis URL is built.
const REDIS_URL: &[&str] =
    &["REDIS_URL", "REDIS_TYPE", "REDIS_SOCKET_TYPE", "REDIS_AUTH", "REDIS_SENTINEL_AUTH", "REDIS_TLS*"];
/// The environment variables that say where the rate limit configuration comes from.
const SOURCE: &[&str] = &["CONFIG_TYPE", "CONFIG_GRPC_XDS_*", "RUNTIME_*"];

pub(super) fn fill(variables: &mut Variables, standalone: bool) {
    listeners(variables);
    redis(variables, standalone);
    source(variables, standalone);
    telemetry(variables);
    if standalone {
        cluster_of_one(variables);
    } else {
        variables.unused(&["CACHE_KEY_PREFIX"], "keys begin with the names of the cluster and the region");
    }
}

/// Fills in the keys that a region file requires. A standalone daemon has neither peers nor an admin
/// listener.
fn cluster_of_one(variables: &mut Variables) {
    let prefix = variables.get("CACHE_KEY_PREFIX").map(|prefix| blake3::hash(prefix.as_bytes()).to_hex());
    let suffix = prefix.map(|hash| format!("-{:.16}", hash.as_str())).unwrap_or_default();
    let region = match variables.key("region") {
        Some(Value::Text(region)) => region.clone(),
        _ => "standalone".to_owned(),
    };
    variables.set("cluster.name", &[], format!("ratelimit{suffix}"));
    variables.set(&format!("cluster.regions.{region}"), &[], "http://127.0.0.1:8082");
    variables.set("region", &[], region);
    variables.set("listen.peer", &[], "127.0.0.1:0");
    variables.set("listen.admin", &[], "127.0.0.1:0");
}

fn listeners(variables: &mut Variables) {
    let http = variables.address("HOST", "PORT", 8080);
    variables.set("listen.http", &["PORT", "HOST"], http);
    if let Some(socket) = variables.get("GRPC_UDS") {
        variables.set("listen.grpc", &["GRPC_UDS"], format!("unix:{socket}"));
    } else {
        let grpc = variables.address("GRPC_HOST", "GRPC_PORT", 8081);
        variables.set("listen.grpc", &["GRPC_PORT", "GRPC_HOST"], grpc);
    }
    if variables.flag("GRPC_SERVER_USE_TLS")
        && !variables.is_overridden_by_file("caller_tls", &["GRPC_SERVER_*", "GRPC_CLIENT_TLS_CACERT"])
    {
        for (key, name) in
            [("caller_tls.cert", "GRPC_SERVER_TLS_CERT"), ("caller_tls.key", "GRPC_SERVER_TLS_KEY")]
        {
            variables.set(key, &[name], variables.get_or(name, ""));
        }
        variables.copy("caller_tls.client_ca", "GRPC_CLIENT_TLS_CACERT");
    }
}

fn redis(variables: &mut Variables, standalone: bool) {
    if variables.is_overridden_by_file("store.embedded", &["REDIS_*"]) {
        return;
    }
    // A standalone daemon waits for Redis as long as it may, and leaves timing out to its caller, as
    // envoyproxy/ratelimit does.
    let timeout = variables.duration("REDIS_TIMEOUT").or(standalone.then_some(REDIS_TIMEOUT_MAX));
    if let Some(timeout) = timeout {
        variables.set(
            "store.redis.timeout",
            &["REDIS_TIMEOUT"],
            format_duration(timeout.min(REDIS_TIMEOUT_MAX)),
        );
    }
    if ["store.redis.url", "store.redis.url_file"]
        .iter()
        .any(|key| variables.is_overridden_by_file(key, REDIS_URL))
    {
        return;
    }
    let url = redis_url(variables);
    let has_files =
        ["REDIS_TLS_CACERT", "REDIS_TLS_CLIENT_CERT"].iter().any(|name| variables.get(name).is_some());
    if url.starts_with("rediss") && has_files {
        variables.set(
            "store.redis.tls.ca",
            &["REDIS_TLS_CACERT"],
            variables.get_or("REDIS_TLS_CACERT", &system_ca(variables)),
        );
        variables.copy("store.redis.tls.cert", "REDIS_TLS_CLIENT_CERT");
        variables.copy("store.redis.tls.key", "REDIS_TLS_CLIENT_KEY");
    }
    variables.set("store.redis.url", REDIS_URL, url);
}

fn system_ca(variables: &Variables) -> String {
    variables.get_or("SSL_CERT_FILE", SYSTEM_CA)
}

fn redis_url(variables: &mut Variables) -> String {
    let written = variables.get_or("REDIS_URL", REDIS_SOCKET_DEFAULT).replace(", ", ",");
    let (scheme, address) = written.split_once("://").unwrap_or(("redis", &written));
    let scheme = if variables.flag("REDIS_TLS") { "rediss" } else { scheme };
    let login = variables.get("REDIS_AUTH").map(|auth| credentials(&auth));
    let login = login.map(|(user, password)| format!("{user}:{password}@")).unwrap_or_default();
    let socket_types = [("tcp", false), ("tcp4", false), ("tcp6", false), ("unix", true)];
    let is_socket =
        variables.choice("REDIS_SOCKET_TYPE", &socket_types).unwrap_or(true) && address.starts_with('/');
    match variables.choice("REDIS_TYPE", &["single", "cluster", "sentinel"].map(|name| (name, name))) {
        Some("cluster") => format!("{scheme}-cluster://{login}{address}"),
        Some("sentinel") => {
            let (service, sentinels) = address.split_once(',').unwrap_or(("", address));
            let auth = match variables.get("REDIS_SENTINEL_AUTH").map(|auth| credentials(&auth)) {
                None => String::new(),
                Some((user, password)) if user.is_empty() => format!("&sentinelPassword={password}"),
                Some((user, password)) => format!("&sentinelUsername={user}&sentinelPassword={password}"),
            };
            format!("{scheme}-sentinel://{login}{sentinels}?sentinelServiceName={}{auth}", encode(service))
        }
        // A URL with credentials needs a host, which a socket ignores.
        _ if is_socket => format!("redis+unix://{login}localhost{address}"),
        _ => format!("{scheme}://{login}{address}"),
    }
}

/// Splits `PASSWORD` or `USER:PASSWORD`, and encodes both for a URL.
fn credentials(auth: &str) -> (String, String) {
    let (user, password) = auth.split_once(':').unwrap_or(("", auth));
    (encode(user), encode(password))
}

fn encode(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

fn source(variables: &mut Variables, standalone: bool) {
    if variables.is_replica() {
        return variables
            .unused(SOURCE, "the region's member follows the gateway: set `policies` in its file");
    }
    let has_source = matches!(variables.key("policies"), Some(Value::Text(_)))
        || matches!(variables.key("policies.xds"), Some(Value::List(_)))
        || variables.key("policies.xds.url").or(variables.key("policies.envoy_ratelimit")).is_some();
    if has_source && variables.is_overridden_by_file("policies", SOURCE) {
        return;
    }
    if variables.choice("CONFIG_TYPE", &[("FILE", false), ("GRPC_XDS_SOTW", true)]) == Some(true) {
        xds(variables);
    } else if standalone
        || variables.values.keys().any(|name| name == "CONFIG_TYPE" || name.starts_with("RUNTIME_"))
    {
        let parts = [
            variables.get_or("RUNTIME_ROOT", "/srv/runtime_data/current"),
            variables.get_or("RUNTIME_SUBDIRECTORY", ""),
            variables.get_or("RUNTIME_APPDIRECTORY", "config"),
        ];
        variables.set("policies.envoy_ratelimit", &["RUNTIME_ROOT"], parts.join("/").replace("//", "/"));
    }
}

fn xds(variables: &mut Variables) {
    let uses_tls = variables.flag("CONFIG_GRPC_XDS_SERVER_USE_TLS");
    let system_ca = system_ca(variables);
    let mut set = |key, name, default: &str| variables.set(key, &[name], variables.get_or(name, default));
    set("policies.xds.url", "CONFIG_GRPC_XDS_SERVER_URL", "localhost:18000");
    set("policies.xds.node", "CONFIG_GRPC_XDS_NODE_ID", "default");
    if uses_tls {
        set("policies.xds.tls.ca", "CONFIG_GRPC_XDS_SERVER_TLS_CACERT", &system_ca);
        variables.copy("policies.xds.tls.cert", "CONFIG_GRPC_XDS_CLIENT_TLS_CERT");
        variables.copy("policies.xds.tls.key", "CONFIG_GRPC_XDS_CLIENT_TLS_KEY");
        variables.copy("policies.xds.tls.server_name", "CONFIG_GRPC_XDS_SERVER_TLS_SAN");
    }
    variables.copy_pairs("policies.xds.node_metadata", "CONFIG_GRPC_XDS_NODE_METADATA", '=', true);
    variables.copy_pairs("policies.xds.headers", "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", ':', false);
}

fn telemetry(variables: &mut Variables) {
    let levels = [
        ("trace", "info,quorate=trace"),
        ("debug", "info,quorate=debug"),
        ("info", "info"),
        ("warn", "warn"),
        ("warning", "warn"),
        ("error", "error"),
        ("fatal", "error"),
        ("panic", "error"),
    ];
    if let Some(filter) = variables.choice("LOG_LEVEL", &levels) {
        variables.set("telemetry.log_filter", &["LOG_LEVEL"], filter);
    }
    if let Some(format) = variables.choice("LOG_FORMAT", &[("text", "text"), ("json", "json")]) {
        variables.set("telemetry.log", &["LOG_FORMAT"], format);
    }
    if !variables.flag("TRACING_ENABLED") || variables.is_overridden_by_file("telemetry.otlp", &["TRACING_*"])
    {
        return;
    }
    if !variables.get_or("TRACING_EXPORTER_PROTOCOL", "http").eq_ignore_ascii_case("grpc") {
        let hint = "set it to `grpc`, and use the collector's gRPC port (4317)";
        variables.refuse("TRACING_EXPORTER_PROTOCOL", "traces are not sent over HTTP, its default", hint);
    }
    let names = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
    let name = if variables.get(names[0]).is_some() { names[0] } else { names[1] };
    variables.set("telemetry.otlp", &[name], variables.get_or(name, "http://localhost:4317"));
    variables.set(
        "telemetry.sampling",
        &["TRACING_SAMPLING_RATE"],
        variables.get_or("TRACING_SAMPLING_RATE", "1"),
    );
}
