title: The three modes side by side in a partition
about: >-
  Three equal limits, one in each mode, while a follower is partitioned. Split mode is unaffected. In strict
  mode the follower keeps its reserve and some of its lease; in approximate mode also its share of the overshoot.
length: 58s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: strict, domain: api, match: [ { key: strict } ], limit: { rate: 45/s, burst: 45 }, mode: strict, reserve: 15% }
  - { name: approximate, domain: api, match: [ { key: approximate } ], limit: { rate: 45/s, burst: 45 }, mode: approximate, max_overshoot: 20%, reserve: 15% }
  - { name: split, domain: api, match: [ { key: split } ], limit: { rate: 45/s, burst: 45 }, mode: split }
load:
  - { policy: strict, bucket: { strict: a }, rate: 10 }
  - { policy: strict, bucket: { strict: a }, callers: 2, from: 7s, to: 11s }
  - { policy: strict, bucket: { strict: a }, callers: 2, from: 19s, to: 22s }
  - { policy: strict, bucket: { strict: a }, rate: 10, from: 26s }
  - { policy: approximate, bucket: { approximate: a }, rate: 10 }
  - { policy: approximate, bucket: { approximate: a }, callers: 2, from: 7s, to: 11s }
  - { policy: approximate, bucket: { approximate: a }, callers: 2, from: 19s, to: 22s }
  - { policy: approximate, bucket: { approximate: a }, rate: 10, from: 26s }
  - { policy: split, bucket: { split: a }, rate: 10, over: grpc }
  - { policy: split, bucket: { split: a }, callers: 2, from: 7s, to: 11s }
  - { policy: split, bucket: { split: a }, callers: 2, from: 19s, to: 22s }
  - { policy: split, bucket: { split: a }, rate: 10, from: 26s }
timeline:
  - { at: 8s, for: 18s, cut: follower }
expect:
  must: [strict-bound, approximate-bound, split-bound, reserve-available, answered, recovery, quiet-logs]
