title: A full disk under data_dir
about: >-
  A follower's disk fills up, then the leader's. Each keeps answering, never treats a failed write as durable,
  and resumes without a restart.
length: 63s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  # Light load lets buckets fill, spikes drain them around the faults, and overload ends the run.
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 14, over: both }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 6s, to: 11s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 21s, to: 25s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 39s }
timeline:
  - { at: 7s, for: 9s, disk_full: follower }
  - { at: 22s, for: 9s, disk_full: leader }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
  # The log's library reports the failed write, and the torn tail when the log is reopened.
  errors: [No space left on device, ChunkedWal shutdown failed, trying to recover]
