title: A slow Redis
about: >-
  The link to a Redis slows down, first within the daemon's timeout and then beyond it. Finally, connections
  to a Redis are reset and refused.
length: 63s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
  redis: { timeout: 200ms }
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 90 }, mode: strict, reserve: 60% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 5, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 5s, to: 8s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 15s, to: 18s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 23s, to: 28s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 25, from: 39s }
timeline:
  - { at: 5s, for: 8s, redis_slow: { who: follower, rtt: 50ms, jitter: 10ms } }
  - { at: 16s, for: 8s, redis_slow: { who: follower, rtt: 600ms } }
  - { at: 27s, for: 4s, redis_cut: { who: leader, how: reset } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
