title: A region is left half added
about: The operator and the leader vanish between the two steps of `region add`. The next leader undoes it.
length: 44s
topology:
  regions: [ap-south, eu-west, us-east]
  later: [sa-east]
  rtt: 40ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 40% }
load:
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: { ap-south: 30, eu-west: 30, us-east: 30 } }
timeline:
  - { at: 2s, abandoned_addition: sa-east }
expect:
  must: [strict-bound, conservation, reserve-available, answered, quiet-logs]
