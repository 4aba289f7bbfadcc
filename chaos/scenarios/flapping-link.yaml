title: A flapping link
about: >-
  The link between the leader and a follower repeatedly drops all traffic for less than a second. Later, the
  leader's connections to both followers are repeatedly reset.
length: 60s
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
  - { policy: tenant-requests, bucket: { tenant: "42" }, callers: 5, from: 18s, to: 22s }
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 16, from: 36s }
timeline:
  - { at: 6s, for: 10s, flap: { from: leader, to: follower, down: 700ms, up: 900ms } }
  - { at: 18s, for: 10s, flap: { from: leader, to: others, down: 300ms, up: 1500ms, how: reset } }
expect:
  must: [strict-bound, reserve-available, answered, recovery, quiet-logs]
