title: Wall clocks step
about: >-
  The wall clocks of daemons and Redis servers step forwards and back by seconds, hours and a day. The bound
  depends only on a clock's speed, not on the time it shows.
length: 54s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 90 }, mode: strict, reserve: 60% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 5, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 5s, to: 8s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 13s, to: 16s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 21s, to: 24s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 25, from: 30s }
timeline:
  - { at: 6s, clock_step: { who: ap-south, by: 120m, of: both } }
  - { at: 10s, clock_step: { who: eu-west, by: -120m, of: redis } }
  - { at: 14s, clock_step: { who: us-east, by: -5s, of: both } }
  - { at: 18s, clock_step: { who: leader, by: 1440m, of: daemon } }
  - { at: 22s, clock_step: { who: follower, by: 3s, of: redis } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
