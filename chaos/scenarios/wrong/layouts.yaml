title: The load and the faults do not fit the topology
length: 20s
topology: { regions: [a, b, c], witnesses: [c], sentinel: [a] }
policies:
  - { name: p, domain: d, match: [ { key: k } ], limit: { rate: 10/s }, mode: strict }
  - { name: one, domain: e, match: [ { key: k, value: x } ], limit: { rate: 10/s }, mode: strict }
load:
  - { policy: p, bucket: { k: x }, rate: 5 }
  - { policy: p, bucket: { k: x }, newcomers: 5 }
  - { policy: p, bucket: { k: x }, rate: { a: 5, c: 5 } }
  - { policy: p, bucket: { k: x }, rate: 5, newcomers: 5 }
  - { policy: one, bucket: { k: x }, newcomers: 5 }
timeline:
  - { at: 1s, flush: c }
  - { at: 2s, sentinel_failover: b }
  - { at: 3s, for: 1s, redis_cut: leader }
  - { at: 4s, flush: all }
