title: Every Redis loses its data once
about: >-
  One Redis is flushed, one restarts with its files deleted, and one restarts without persistence. Each region
  must start a new epoch with empty buckets.
length: 52s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 240 }, mode: strict, reserve: 60% }
load:
  # Light load leaves the buckets full, then a spike uses up the burst. A region pauses its load while it
  # loses its store. If its reserve (48 tokens) came back full, the resumed spike would break the bound.
  # Overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 5, to: 4s, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { ap-south: 5 }, from: 4s, to: 5500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { ap-south: 5 }, from: 8s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 4s, to: 10500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { eu-west: 5 }, from: 14s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { us-east: 5 }, from: 4s, to: 16500ms }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: { us-east: 5 }, from: 21500ms, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 25, from: 28s }
timeline:
  - { at: 6s, flush: ap-south }
  - { at: 11s, for: 1s, redis_kill: { who: eu-west, back: empty } }
  - { at: 17s, for: 2500ms, redis_kill: us-east }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
