title: Two regions lose each other
about: >-
  Without a witness, a cut leaves neither region a majority. Both serve with `keep` and `local`,
  and usage is exact once they meet again.
length: 42s
topology:
  regions: [eu-west, us-east]
  rtt: 75ms
  jitter: 4ms
policies:
  - { name: backend, domain: backend, match: [ { key: service } ], limit: { rate: 20/s, burst: 40 }, mode: strict, on_partition: keep }
  - { name: month, domain: api, match: [ { key: customer } ], limit: { quota: 1000000, per: month }, usage: { keep: 40d }, mode: approximate, on_fault: serve }
  - { name: logins, domain: auth, match: [ { key: account } ], limit: { quota: 5, per: 15m, algorithm: sliding_log }, mode: approximate, max_overshoot: 1%, on_partition: local }
load:
  - { policy: backend, bucket: { service: home }, rate: { eu-west: 7 } }
  - { policy: backend, bucket: { service: greedy }, rate: 20 }
  - { policy: month, bucket: { customer: roaming }, rate: 5, cost: 7 }
  - { policy: logins, bucket: { account: new }, newcomers: 20, from: 6s, to: 36s }
timeline:
  - { at: 6s, for: 30s, cut: eu-west }
expect:
  must: [partition-served, newcomers-served, usage-exact, true-reasons, strict-bound, conservation, answered, quiet-logs]
