x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens }
x-limit: &limit { <<: *sold, wait: 5s, usage: { keep: 1d } }
policies:
  - { <<: *limit, name: plan, limit: { quota: 1000, per: year }, then: credit, mode: approximate, on_fault: serve }
  - { <<: *limit, name: credit, limit: { quota: 0, per: never }, mode: strict }
  - { <<: *sold, name: meter, unlimited: true, usage: { per: year, keep: 1d } }
  # Two quotas before one credit.
  - { <<: *sold, domain: caps, name: brief, limit: { quota: 100, per: 4s }, then: extra, mode: strict, wait: 1s }
  - { <<: *limit, domain: caps, name: long, limit: { quota: 250, per: year }, then: extra, mode: strict }
  - { <<: *limit, domain: caps, name: extra, limit: { quota: 0, per: never }, mode: strict }
  - { <<: *limit, domain: day, name: day, limit: { quota: 100, per: day }, then: spare, mode: strict }
  - { <<: *limit, domain: day, name: year, limit: { quota: 900, per: year }, then: spare, mode: strict }
  - { <<: *limit, domain: day, name: spare, limit: { quota: 0, per: never }, mode: strict }
