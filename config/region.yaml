# One region's daemon, with every key. docs/reference/region-file.md gives meanings, defaults and ranges.
# `quorate validate region.yaml` checks the file. Paths are relative to its folder.
# A single region needs only `store`, `data_dir` and `policies`: see docs/quickstart.md.
#
# The environment overrides any value: QUORATE_STORE__REDIS__URL sets `store.redis.url`. A QUORATE_ variable
# that names no setting is an error, except QUORATE_LOG, QUORATE_CONFIG, QUORATE_ADDR, QUORATE_ADMIN,
# QUORATE_CA, QUORATE_TOKEN_FILE and Kubernetes' service variables.

# One of `cluster.regions`.
region: us-east
# `member`, `replica` for each further daemon of the region, or `standby`: see docs/operating/replicas.md.
role: member
# name: edge-1                                  # a replica's name; default: the host name
# workers: 4                                    # threads that serve callers; default: one for each core
# admin_url: https://quorate.example:8083       # where replicas send operators

listen:                      # IP address and port; port 0 lets the system choose
  # Decisions over HTTP. Whoever reaches it can change counts: off loopback, see `caller_tokens_file`.
  http: 127.0.0.1:8080
  # Envoy's rate limit service. The same holds for it.
  grpc: 127.0.0.1:8081
  # Other regions. Off loopback it needs `peer_tls`.
  peer: 0.0.0.0:8082
  # Health, metrics, state, console, policies. Off loopback it needs `admin_token_file`.
  admin: 127.0.0.1:8083

# Where buckets are stored: `redis`, or `embedded: {}` for the daemon's memory.
store:
  redis:
    # For TLS, Sentinel and Cluster URLs, see docs/operating/redis.md.
    url: redis://127.0.0.1:6379
    # Keeps a URL with a password out of this file.
    # url_file: /run/secrets/redis-url
    # A private authority and a client certificate.
    # tls: { ca: tls/redis-ca.crt, cert: tls/redis-client.crt, key: tls/redis-client.key }
    # How long a decision waits for Redis.
    timeout: 20ms

# The Raft log, snapshots and quota accounts.
data_dir: /var/lib/quorate

# How long a stopping daemon keeps serving while it reports not ready.
drain_wait: 0s
# How long it may then spend returning leases.
drain_within: 10s

# How long the region keeps its leases once it cannot reach a majority.
liveness: 12s

# How long a step of the wall clock must last before quota windows follow it.
clock_hold: 5m

cluster:
  # Peers with another cluster name are refused.
  name: prod
  # The founding regions, the same in every file. `quorate region` makes later changes.
  regions:
    us-east: https://quorate.us-east.example:8082
    eu-west: https://quorate.eu-west.example:8082
    ap-south: https://quorate.ap-south.example:8082
  # The regions that only vote.
  witnesses: []
  # The longest round trip between two regions.
  rtt_max: 250ms

# A change is applied at a start, at SIGHUP, or by `quorate policies apply`.
policies: policies.yaml
# Or follow a gateway: see docs/reference/ratelimit.md.
# policies: { xds: { url: "http://gateway:18001", node: envoy-ratelimit }, defaults: defaults.yaml }

# The answer when no policy matches: allow or deny.
unmatched: allow

# Mutual TLS between regions. Required unless all are on loopback.
peer_tls:
  cert: tls/region.crt
  key: tls/region.key
  ca: tls/ca.crt

# The bearer token for changes through `listen.admin`, and for reading what names a tenant.
# admin_token_file: /run/secrets/quorate-admin-token
# admin_token: …
# A token that reads, and changes only customers and top-ups.
# back_office_token_file: /run/secrets/quorate-back-office-token
# Whether the metrics need one of these tokens too.
admin_reads_need_token: false

# The public names under which `listen.admin` answers without the token, such as [quorate.example.com].
admin_hosts: []

# TLS on `listen.admin`.
# admin_tls:
#   cert: tls/admin.crt
#   key: tls/admin.key

# TLS for callers. With `client_ca` they need a certificate.
# caller_tls:
#   cert: tls/callers.crt
#   key: tls/callers.key
#   client_ca: tls/callers-ca.crt

# Callers' bearer tokens: a name and a token per line.
# caller_tokens_file: /run/secrets/quorate-caller-tokens

# Caps on the resources that callers use.
caller_limits:
  # Per listener.
  connections: 16384
  connections_per_address: 4096
  # Concurrent requests per HTTP/2 connection.
  streams: 1024
  # Shared fairly between callers.
  new_buckets_per_second: 50000
  # The daemon's memory for buckets that need a lease.
  lease_memory_mib: 320
  # Only registered customers get new buckets while the store holds this many keys.
  buckets: 4000000
  # Rows of usage that the cluster keeps. Registered customers have as many again.
  usage_rows: 4000000

# What the store remembers of requests with an `id` or `costs`.
receipts:
  ttl: 15m
  memory_mib: 256

# The rate limit headers of responses: RateLimit, X-RateLimit, RateLimit-Limit, a list of these, all or none.
limit_headers:
  http: [RateLimit, X-RateLimit]
  # Use RateLimit or none with Envoy's `enable_x_ratelimit_headers`, to avoid duplicates.
  grpc: [RateLimit, X-RateLimit]
  # X-RateLimit-* describe the first of these policies that a request matches, or else its tightest limit.
  x_ratelimit_of: []
  # X-RateLimit-Reset and RateLimit-Reset: seconds from now, or epoch for a Unix time.
  reset: seconds

# Descriptor keys whose values appear only as keyed hashes. The same in every region.
redact: []
# The hash key, the same in every region. Without it, values can be guessed.
# redact_key_file: /run/secrets/quorate-redact-key
# redact_key: …

# Enables /v1/forward-auth for nginx, Caddy, Traefik and HAProxy. See docs/public-api.md.
# forward_auth:
#   domain: api
#   # How many proxies append to X-Forwarded-For.
#   trusted_proxies: 1
#   attributes:
#     tenant: "header:x-tenant"
#     ip: client-ip
#     method: method
#     path: path

telemetry:
  # A trace collector (OTLP/gRPC without TLS).
  # otlp: http://127.0.0.1:4317
  # The fraction traced of requests without a `traceparent`.
  sampling: 0.01
  # text or json.
  log: text
  # Levels by module. QUORATE_LOG overrides it.
  # log_filter: info,quorate::raft=debug
