//! Reads the variables of envoyproxy/ratelimit that have no key in `region.yaml`.

use super::variables::{ALL_ADDRESSES, Variables, host, port};
use crate::decode::ValueError;
use crate::error::excerpt;
use crate::gateway::RatelimitOptions;
use std::net::SocketAddr;
use std::time::Duration;

/// Reads the options. Call this before the variables fill in keys, because it checks which keys the operator
/// has set.
pub(super) fn read(variables: &mut Variables) -> RatelimitOptions {
    let standalone = variables.key("cluster").or(variables.key("role")).is_none();
    if !standalone {
        let names = ["HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED", "FORCE_START_WITHOUT_INITIAL_CONFIG"];
        variables.unused(&names, "in a cluster /healthcheck waits for the cluster's policies");
    }
    let quota_mode = variables.flag("QUOTA_MODE");
    if quota_mode && variables.is_replica() {
        let hint = "unset it, and write `quota_mode: true` in the member's defaults file";
        variables.refuse("QUOTA_MODE", "a replica cannot change policies", hint);
    }
    let has_stats = !variables.flag("DISABLE_STATS");
    let header_names = [
        "LIMIT_RESPONSE_HEADERS_ENABLED",
        "LIMIT_LIMIT_HEADER",
        "LIMIT_REMAINING_HEADER",
        "LIMIT_RESET_HEADER",
    ];
    let uses_region_file_headers = variables.is_overridden_by_file("limit_headers.grpc", &header_names);
    RatelimitOptions {
        standalone,
        debug: variables.address("DEBUG_HOST", "DEBUG_PORT", 6070),
        prometheus: (has_stats && variables.flag("USE_PROMETHEUS")).then(|| prometheus(variables)),
        statsd: has_stats.then(|| statsd(variables)).flatten(),
        plain_http: variables.key("caller_tls").is_none(),
        connection_age_max: variables
            .duration("GRPC_MAX_CONNECTION_AGE")
            .unwrap_or(Duration::from_secs(86_400)),
        shadow_mode: variables.flag("SHADOW_MODE"),
        quota_mode,
        headers: (!uses_region_file_headers && variables.flag("LIMIT_RESPONSE_HEADERS_ENABLED"))
            .then(|| headers(variables)),
        uses_region_file_headers,
        dynamic_metadata: variables.flag("RESPONSE_DYNAMIC_METADATA"),
        starts_without_config: variables.flag("FORCE_START_WITHOUT_INITIAL_CONFIG"),
        health_needs_limits: variables.flag("HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED"),
        health_needs_redis: variables.flag("REDIS_HEALTH_CHECK_ACTIVE_CONNECTION"),
    }
}

fn prometheus(variables: &mut Variables) -> (SocketAddr, String) {
    let address = variables.read("PROMETHEUS_ADDR", |text| {
        let (name, number) = text.rsplit_once(':').unwrap_or(("", text));
        Ok(SocketAddr::new(host(name)?, port(number)?))
    });
    let path = variables.read("PROMETHEUS_PATH", |text| {
        let is_plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-_.".contains(&b));
        let invalid = || ValueError::new(format!("is {}", excerpt(text)), "write a path such as `/metrics`");
        (is_plain && text.starts_with('/')).then(|| text.to_owned()).ok_or_else(invalid)
    });
    (address.unwrap_or((ALL_ADDRESSES, 9090).into()), path.unwrap_or_else(|| "/metrics".to_owned()))
}

/// The statsd server and flush interval. Upstream sends to localhost by default, but Quorate sends only if a
/// variable asks for statsd.
fn statsd(variables: &mut Variables) -> Option<(String, Duration)> {
    let is_wanted = match variables.get("USE_STATSD") {
        Some(_) => variables.flag("USE_STATSD"),
        None => variables.get("STATSD_HOST").is_some(),
    };
    is_wanted.then(|| {
        if variables.get("STATSD_PROTOCOL").is_some_and(|protocol| protocol != "tcp") {
            variables.refuse("STATSD_PROTOCOL", "only TCP is supported", "set it to `tcp`");
        }
        let port = variables.read("STATSD_PORT", port).unwrap_or(8125);
        let interval = variables.duration("STATS_FLUSH_INTERVAL").unwrap_or(Duration::from_secs(10));
        (format!("{}:{port}", variables.get_or("STATSD_HOST", "localhost")), interval)
    })
}

fn headers(variables: &mut Variables) -> [String; 3] {
    ["Limit", "Remaining", "Reset"].map(|part| {
        let name = variables.read(&format!("LIMIT_{}_HEADER", part.to_uppercase()), |text| {
            let invalid = |_| ValueError::new(format!("is {}", excerpt(text)), "write the name of a header");
            text.parse::<http::HeaderName>().map(|_| text.to_owned()).map_err(invalid)
        });
        name.unwrap_or_else(|| format!("RateLimit-{part}"))
    })
}
