title: The leader is short of CPU
about: >-
  The leader is stopped for 0.7 s and runs for 20 ms, again and again, so it is slow but never silent.
  The healthy regions serve new tenants with `local`, keep the strict bound, and count usage exactly.
length: 35s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: 80ms
  jitter: 4ms
policies:
  - { name: logins, domain: auth, match: [ { key: account } ], limit: { quota: 5, per: 15m, algorithm: sliding_log }, mode: approximate, max_overshoot: 1%, on_partition: local }
  - { name: month, domain: api, match: [ { key: customer } ], limit: { quota: 1000000, per: month }, usage: { keep: 40d }, mode: approximate, on_fault: serve }
  - { name: backend, domain: backend, match: [ { key: service } ], limit: { rate: 20/s, burst: 40 }, mode: strict, on_partition: keep }
load:
  - { policy: backend, bucket: { service: greedy }, rate: 10 }
  - { policy: month, bucket: { customer: steady }, rate: 3, cost: 7 }
  - { policy: logins, bucket: { account: new }, newcomers: 40, from: 5s, to: 25s }
timeline:
  - { at: 5s, for: 20s, starve: { who: leader, stopped: 700ms, running: 20ms } }
expect:
  must: [newcomers-served, usage-exact, true-reasons, strict-bound, approximate-bound, answered, quiet-logs]
