title: The leader is paused for longer than a lease
about: >-
  The leader is paused with SIGSTOP for longer than a lease, as in a machine migration. Then it resumes with
  its old state.
length: 54s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 7s, to: 10s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 21s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 30s }
timeline:
  - { at: 8s, for: 14s, pause: leader }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
