title: Failover to a stale replica
about: >-
  A replica is partitioned from its primary for several seconds; then the primary dies and the stale replica
  is promoted. Another region fails over to a replica that lacks only the last writes.
length: 51s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
  redis: { persistence: none, replica: true }
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 240 }, mode: strict, reserve: 60% }
load:
  # Light load leaves the buckets full, then a spike uses up the burst. A region pauses its load while it
  # loses its store. If its reserve (48 tokens) came back full, the resumed spike would break the bound.
  # Overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 5, to: 4s, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { ap-south: 5 }, from: 4s, to: 8500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { ap-south: 5 }, from: 11s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 4s, to: 18500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 21s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { us-east: 5 }, from: 4s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 25, from: 28s }
timeline:
  - { at: 3500ms, redis_detach: ap-south }
  - { at: 9s, redis_failover: ap-south }
  - { at: 19s, redis_failover: eu-west }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
