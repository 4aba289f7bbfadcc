title: Customers reach the end of their plans in a partition
about: >-
  An application estimates, settles and holds permits, while one region is cut off. Its customers use up their
  plans, go on with credit, buy more and change plans.
length: 55s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: 80ms
  jitter: 4ms
policies:
  - { name: month, domain: llm, match: [ { key: customer } ], customer_key: customer, cost: tokens, limit: { quota: 1000000, per: month }, plans: { pro: { quota: 50000000 } }, then: credit, usage: { keep: 40d }, mode: approximate, on_fault: serve }
  - { name: credit, domain: llm, match: [ { key: customer } ], customer_key: customer, cost: tokens, limit: { quota: 0, per: never }, usage: { keep: 40d }, mode: strict }
  - { name: streams, domain: llm, match: [ { key: customer } ], customer_key: customer, limit: { concurrent: 5 }, plans: { pro: { concurrent: 50 } }, mode: approximate, on_fault: serve }
application: true
timeline:
  - { at: 12s, for: 28s, cut: ap-south }
expect:
  must: [customers-served, credit-last, books-balance, bills-right, within-plan, quiet-logs]
