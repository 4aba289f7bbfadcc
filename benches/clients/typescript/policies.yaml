policies:
  - { name: rate, domain: rate, match: [{ key: customer }], limit: { rate: 100000/s }, mode: strict }
  - { name: requests, domain: plan, match: [{ key: customer }], limit: { rate: 100000/s }, mode: strict }
  - { name: tokens, domain: plan, match: [{ key: customer }], cost: tokens, limit: { quota: 1000000000000, per: month }, mode: strict, usage: { keep: 1d } }
  - { name: permits, domain: permits, match: [{ key: customer }], limit: { concurrent: 1000, ttl: 60s }, mode: strict }
