policies:
  - { name: requests, domain: app, match: [{ key: customer }], limit: { quota: 12, per: year }, mode: strict, usage: { keep: 1d } }
  - { name: slots, domain: slots, match: [{ key: customer }], limit: { concurrent: 1, ttl: 60s }, mode: strict }
  - { name: calls, domain: slots, match: [{ key: customer }], limit: { quota: 900, per: year }, mode: strict, usage: { keep: 1d } }
  - { name: brief, domain: brief, match: [{ key: customer }], limit: { concurrent: 3, ttl: 2s }, mode: split }
  - { name: tokens, domain: llm, match: [{ key: customer }], cost: tokens, limit: { quota: 1000, per: year }, mode: strict, usage: { keep: 1d } }
  - { name: budget, domain: llm, match: [{ key: customer }], cost: usd_micros, limit: { quota: 900000, per: year }, mode: strict, usage: { keep: 1d } }
  - { name: runs, domain: llm, match: [{ key: customer }, { key: model, value: slow }], limit: { concurrent: 1, ttl: 60s }, mode: strict }
