x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer }
policies:
  - { <<: *sold, name: tokens, cost: tokens, limit: { quota: 90000000, per: year }, mode: strict, usage: { keep: 1d } }
  - { <<: *sold, name: requests, unlimited: true, usage: { per: year, keep: 1d } }
