policies:
  - { name: tenants, domain: api, match: [{ key: tenant }], limit: { rate: 1/s, burst: 60 }, mode: strict }
  - { name: slots, domain: api, match: [{ key: tenant }], limit: { concurrent: 5, ttl: 60s }, mode: split }
  - { name: staff, domain: api, match: [{ key: staff }], unlimited: true }
  - name: tokens
    domain: llm
    match: [{ key: customer }]
    cost: tokens
    customer_key: customer
    limit: { quota: 100000, per: month }
    plans: { pro: { quota: 900000 } }
    mode: strict
    usage: { keep: 40d }
  - name: credit
    domain: prepaid
    match: [{ key: customer }]
    customer_key: customer
    limit: { quota: 1000, per: never }
    mode: strict
    usage: { keep: 40d }
  - { name: large, domain: large, match: [{ key: customer }], cost: tokens, limit: { quota: 90000000000, per: year }, mode: split, usage: { keep: 1d } }
  - { name: runs, domain: large, match: [{ key: customer }], limit: { concurrent: 5, ttl: 60s }, mode: split }
  - { name: provider, domain: outbound, match: [{ key: provider }], limit: { rate: 100/s }, mode: split, pause_max: 5m }
