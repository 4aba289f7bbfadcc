title: Two regions and a witness
about: >-
  The witness only votes. When one of the two serving regions is cut off, the other has a majority with it,
  so a strict limit still serves a tenant who is new there. Usage is exact afterwards.
length: 42s
topology:
  regions: [ap-south, eu-west, us-east]
  witnesses: [ap-south]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: backend, domain: backend, match: [ { key: service } ], limit: { rate: 20/s, burst: 40 }, mode: strict, on_partition: keep }
  - { name: month, domain: api, match: [ { key: customer } ], limit: { quota: 1000000, per: month }, usage: { keep: 40d }, mode: approximate, on_fault: serve }
load:
  - { policy: backend, bucket: { service: home }, rate: { eu-west: 7 } }
  - { policy: backend, bucket: { service: new }, rate: { us-east: 30 }, from: 12s }
  - { policy: month, bucket: { customer: roaming }, rate: 5, cost: 7 }
timeline:
  - { at: 6s, for: 30s, cut: eu-west }
expect:
  must: [partition-served, usage-exact, true-reasons, strict-bound, conservation, answered, quiet-logs]
