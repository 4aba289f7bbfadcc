//! Handles the variables of envoyproxy/ratelimit that are refused, or that tune a mechanism which Quorate
//! lacks.

use super::variables::Variables;

/// Flags that must not be true: the variable, the problem and the fix.
const REFUSED_FLAGS: &[(&str, &str, &str)] = &[
    ("REDIS_PERSECOND", "all limits of a request must be in one Redis", "unset it; REDIS_URL then holds all"),
    (
        "REDIS_TLS_SKIP_HOSTNAME_VERIFICATION",
        "certificates are always verified",
        "unset it, and set REDIS_TLS_CACERT and a REDIS_URL that the certificate names",
    ),
    (
        "USE_DOG_STATSD",
        "DogStatsD is not supported",
        "unset it, and let the agent scrape USE_PROMETHEUS=true",
    ),
];

/// Variables that have no effect, and why.
const UNUSED: &[(&[&str], &str)] = &[
    (
        &["REDIS_POOL_*", "REDIS_PIPELINE_*", "REDIS_CLUSTER_PIPELINE_PARALLELISM"],
        "each worker thread batches its requests on one connection",
    ),
    (&["REDIS_STARTUP_*"], "the daemon retries until Redis answers"),
    (&["REDIS_PERSECOND_*", "MEMCACHE_*"], "all limits are kept in one Redis"),
    (&["LOCAL_CACHE_SIZE_IN_BYTES"], "the cache of denials has a fixed size"),
    (&["EXPIRATION_JITTER_MAX_SECONDS"], "keys expire shortly after their window"),
    (&["NEAR_LIMIT_RATIO"], "there is no `near_limit` statistic"),
    (
        &["XDS_CLIENT_BACKOFF_*", "CONFIG_GRPC_XDS_SERVER_CONNECT_RETRY_INTERVAL"],
        "the xDS client reconnects within 5 seconds",
    ),
    (&["XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES"], "xDS responses may always have 32 MiB"),
    (&["GRPC_MAX_CONNECTION_AGE_GRACE"], "an old connection closes when its last request ends"),
    (
        &[
            "PROMETHEUS_MAPPER_YAML",
            "PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS",
            "EXTRA_TAGS",
            "USE_DOG_STATSD_*",
        ],
        "metrics have fixed names and labels: see docs/reference/ratelimit.md#statistics",
    ),
    (&["TRACING_SERVICE_*"], "traces name the service `quorate` and its region"),
    (&["GRPC_SERVER_TLS_CA_CERT"], "client certificates are required by GRPC_CLIENT_TLS_CACERT, as upstream"),
];

/// Flags whose behaviour is always on, each with the note to show if it is set to false.
const ALWAYS_ON: &[(&str, &str)] = &[
    ("RUNTIME_IGNOREDOTFILES", "hidden files are never read"),
    ("MERGE_DOMAIN_CONFIG", "files of one domain are always merged"),
    (
        "STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT",
        "denied requests are not charged: see `charge` in the defaults",
    ),
];

pub(super) fn check(variables: &mut Variables) {
    if variables.get("BACKEND_TYPE").is_some_and(|backend| !backend.eq_ignore_ascii_case("redis")) {
        variables.refuse("BACKEND_TYPE", "only Redis is supported", "unset it, and set REDIS_URL");
    }
    if variables.get("GRPC_CLIENT_TLS_SAN").is_some() {
        let hint = "unset it, and name an authority in GRPC_CLIENT_TLS_CACERT that signs only your proxies";
        variables.refuse("GRPC_CLIENT_TLS_SAN", "names in client certificates are not checked", hint);
    }
    for (name, problem, hint) in REFUSED_FLAGS {
        if variables.flag(name) {
            variables.refuse(name, problem, hint);
        }
    }
    for (name, why) in ALWAYS_ON {
        if !variables.flag(name) {
            variables.unused(&[name], why);
        }
    }
    // Polling notices both a swapped root and changed files, so either value is honoured.
    variables.flag("RUNTIME_WATCH_ROOT");
    for (names, why) in UNUSED {
        variables.unused(names, why);
    }
}
