title: Tenants are served through a partition
about: >-
  A region is cut off for longer than a lease lasts. With `keep` its tenant goes on within the strict bound,
  also when it calls the majority too. With `local` a new tenant and a prepaid customer are served as well.
  Three sliding limits are exceeded in every region, and hold in any span of one window.
length: 45s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: { ap-south/eu-west: 110ms, ap-south/us-east: 160ms, eu-west/us-east: 75ms }
  jitter: 4ms
policies:
  - { name: keep, domain: api, match: [ { key: keep } ], limit: { rate: 20/s, burst: 40 }, mode: strict, on_partition: keep }
  - { name: local, domain: api, match: [ { key: local } ], limit: { rate: 20/s, burst: 40 }, mode: approximate, max_overshoot: 10%, on_partition: local }
  - { name: credit, domain: api, match: [ { key: customer } ], customer_key: customer, limit: { quota: 0, per: never }, mode: approximate, max_overshoot: 1%, on_partition: local }
  - { name: logins, domain: api, match: [ { key: user } ], limit: { quota: 5, per: 10s, algorithm: sliding_log }, mode: strict }
  - { name: kept-slots, domain: api, match: [ { key: kept } ], limit: { quota: 30, per: 5s, algorithm: sliding_window }, mode: strict, on_partition: keep }
  - { name: slots, domain: api, match: [ { key: slots } ], limit: { quota: 30, per: 5s, algorithm: sliding_window }, mode: approximate, max_overshoot: 20% }
customers:
  - { name: acme, limits: { credit: 1000 } }
load:
  - { policy: keep, bucket: { keep: steady }, rate: { ap-south: 7 } }
  - { policy: keep, bucket: { keep: greedy }, rate: { ap-south: 25 } }
  - { policy: keep, bucket: { keep: greedy }, rate: { us-east: 25 }, from: 10s }
  - { policy: local, bucket: { local: new }, rate: { ap-south: 15 }, from: 12s }
  - { policy: local, bucket: { local: greedy }, rate: { ap-south: 30, us-east: 30 }, over: both }
  - { policy: credit, bucket: { customer: acme }, rate: { ap-south: 5 } }
  - { policy: logins, bucket: { user: greedy }, rate: 2 }
  - { policy: kept-slots, bucket: { kept: greedy }, rate: 5, over: both }
  - { policy: slots, bucket: { slots: greedy }, rate: 5 }
timeline:
  - { at: 6s, for: 30s, cut: ap-south }
expect:
  must: [strict-bound, approximate-bound, sliding-bound, conservation, partition-served, answered, quiet-logs]
