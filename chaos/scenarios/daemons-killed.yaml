title: Daemons are killed
about: >-
  The leader is killed and restarts before its lease expires. Then a follower is killed and stays down for
  longer than a lease.
length: 61s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 6s, to: 12s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 14s, to: 18s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 28s, to: 32s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 37s }
timeline:
  - { at: 7s, for: 3s, kill: leader }
  - { at: 15s, for: 14s, kill: follower }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
