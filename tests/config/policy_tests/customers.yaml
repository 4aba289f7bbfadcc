x-sold: &sold { domain: api, match: [{ key: customer }], customer_key: customer, mode: strict }
policies:
  - <<: *sold
    name: monthly
    except: { op: status }
    prices: [{ for: { op: search }, cost: 5 }]
    limit: { quota: 10, per: month }
    plans: { pro: { quota: 100 } }
    usage: { keep: 40d }
    then: credit
  - { <<: *sold, name: credit, limit: { quota: 0, per: never } }
  - { <<: *sold, name: trial, only: { op: demo }, replaces: monthly, limit: { rate: 1/d } }
  - { <<: *sold, name: rate, domain: rate, limit: { rate: 2/s }, plans: { pro: { rate: 20/s } } }
  - { name: calls, domain: meter, match: [{ key: customer }], unlimited: true, usage: { per: day, keep: 9d }, only: { op: search } }
customers: [{ name: acme }, { name: globex, plan: pro, anchor: 2023-05-17 }]
tests:
  - name: credit pays the price beyond the quota, and outlasts the month
    steps:
      - { top_up: { customer: acme, policy: credit, tokens: 12 } }
      - { check: &one { domain: api, attributes: { customer: acme } }, times: 7, expect: allowed }
      - { check: &search { domain: api, attributes: { customer: acme, op: search } }, remaining: { monthly: 0, credit: 10 } }
      - { check: *search, expect: allowed, remaining: { credit: 5 } }
      - { check: *one, expect: allowed, remaining: { credit: 4 } }
      - { check: *search, expect: denied }
      - { wait: 31d }
      - { check: *search, expect: allowed, remaining: { monthly: 5, credit: 4 } }
  - name: credit stays out of what its quota leaves out
    steps:
      - { customer: { name: acme, suspended: true } }
      - { check: *one, expect: denied }
      - { check: { domain: api, attributes: { customer: acme, op: status } }, expect: allowed, policies: [] }
      - { customer: { name: acme, suspended: false } }
      - { check: { domain: api, attributes: { customer: acme, op: demo } }, expect: allowed, policies: [trial] }
      - { check: *one, remaining: { monthly: 9 } }
  - name: a change of plan keeps what was used
    steps:
      - { check: *one, times: 10, expect: allowed }
      - { check: *one, by: monthly }
      - { customer: { name: acme, plan: pro } }
      - { check: *search, times: 10, expect: allowed, remaining: { monthly: 40 } }
      - { customer: { name: acme, plan: null, limits: { monthly: 61 } } }
      - { check: *one, expect: allowed, remaining: { monthly: 0 } }
      - { top_up: { customer: acme, policy: monthly, tokens: 5 } }
      - { check: *search, expect: allowed }
      - { check: *one, by: monthly }
  - name: a period begins at its anchor
    steps:
      - { check: { domain: api, attributes: { customer: globex }, cost: 100 }, expect: allowed }
      - { wait: 15d }
      - { check: &globex { domain: api, attributes: { customer: globex } }, expect: denied }
      - { wait: 1d }
      - { check: *globex, expect: allowed, remaining: { monthly: 99 } }
  - name: a plan has its own rate, and a meter its conditions
    steps:
      - { check: &fast { domain: rate, attributes: { customer: globex } }, times: 20, expect: allowed }
      - { check: *fast, by: rate }
      - { wait: 50ms }
      - { check: *fast, times: 100, every: 50ms, expect: allowed }
      - { check: { domain: meter, attributes: { customer: acme, op: search } }, policies: [calls] }
      - { check: { domain: meter, attributes: { customer: acme } }, policies: [] }
