title: A rolling restart
about: >-
  Each daemon in turn is stopped and started again, as in an upgrade.
length: 62s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 5s, to: 14s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 32s }
timeline:
  - { at: 6s, restart: { who: all, pause: 2s } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
