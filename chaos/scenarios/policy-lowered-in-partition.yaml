title: A policy is lowered during a partition
about: >-
  The limit is lowered to a third while a follower is partitioned. The pool counts that region's old reserve
  until it acknowledges the change. The cluster never admits more than the larger limit allows.
length: 68s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 5s, to: 9s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 12s, to: 15s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 25s, to: 29s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 44s }
timeline:
  - { at: 6s, for: 20s, cut: follower }
  - at: 10s
    apply:
      through: leader
      policies:
        - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 20/s, burst: 20 }, mode: strict, reserve: 15% }
expect:
  must: [strict-bound, conservation, reserve-available, answered, quiet-logs]
