x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens }
x-limit: &limit { <<: *sold, wait: 5s, usage: { keep: 1d } }
policies:
  - { <<: *limit, name: plan, limit: { quota: 1000, per: year }, then: credit, mode: approximate, on_fault: serve }
  - { <<: *limit, name: credit, limit: { quota: 0, per: never }, mode: strict }
  - { <<: *sold, name: meter, unlimited: true, usage: { per: year, keep: 1d } }
