title: No quorum anywhere
about: >-
  Every region is partitioned from every other, so there is no leader and the pool grants nothing. Each region
  serves from what it keeps of its lease, and from its reserve.
length: 58s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 7s, to: 11s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 20s, to: 23s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 25s, to: 29s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 34s }
timeline:
  - { at: 8s, for: 18s, cut: { from: all, to: all } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
