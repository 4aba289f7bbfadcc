title: One-way partitions
about: >-
  First the leader can receive but not send. Then a follower receives from the leader but cannot answer. Both
  are harder for leader election than a full partition.
length: 64s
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
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 18s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 31s, to: 34s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 40s }
timeline:
  - { at: 6s, for: 13s, cut: { from: leader, to: others, both_ways: false } }
  - { at: 22s, for: 10s, cut: { from: follower, to: leader, both_ways: false } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
