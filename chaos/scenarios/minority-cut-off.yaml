title: A minority is partitioned
about: >-
  One follower is partitioned from both other regions for longer than a lease. It keeps a part of its lease
  and its reserve, while the others share the rest.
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
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 19s, to: 22s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 25s, to: 29s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 34s }
timeline:
  - { at: 8s, for: 18s, cut: follower }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
