# Shared by the three regions of deploy/compose.yaml. QUORATE_REGION gives each its name.
region: us-east
# Only the region's own network reaches these, and the host on loopback.
listen:
  http: 0.0.0.0:8080
  grpc: 0.0.0.0:8081
  peer: 0.0.0.0:8082
  # For Prometheus and the host. All but probes and metrics needs the token, which only members get.
  admin: 0.0.0.0:8083
store:
  redis:
    # `redis` resolves to the region's own Redis.
    url: redis://redis:6379
    # Generous, because all containers share one machine.
    timeout: 100ms
data_dir: /var/lib/quorate
# A stopping daemon fails its health checks, and serves until Envoy has noticed.
drain_wait: 2s
# These fit Redis' `maxmemory` in compose.yaml. Raise them together.
caller_limits: { buckets: 500000 }
receipts: { memory_mib: 40 }
cluster:
  name: compose
  regions:
    us-east: https://quorate-us-east:8082
    eu-west: https://quorate-eu-west:8082
    ap-south: https://quorate-ap-south:8082
policies: policies.yaml
peer_tls:
  cert: /run/quorate/region.crt
  key: /run/quorate/region.key
  ca: /run/quorate/ca.crt
