title: Redis restarts with old data
about: >-
  One Redis is restored from a snapshot that is several seconds old. Another is killed and loads its latest
  periodic snapshot. Tokens spent since the snapshots must not reappear.
length: 51s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
  redis: { persistence: rdb }
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 240 }, mode: strict, reserve: 60% }
load:
  # Light load leaves the buckets full, then a spike uses up the burst. A region pauses its load while it
  # loses its store. If its reserve (48 tokens) came back full, the resumed spike would break the bound.
  # Overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 5, to: 4s, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { ap-south: 5 }, from: 4s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 4s, to: 7500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 10s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { us-east: 5 }, from: 4s, to: 17500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { us-east: 5 }, from: 20s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 25, from: 28s }
timeline:
  - { at: 3500ms, redis_save: eu-west }
  - { at: 8s, for: 300ms, redis_kill: { who: eu-west, back: saved } }
  - { at: 18s, for: 500ms, redis_kill: { who: us-east, back: kept } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
