x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, mode: strict }
x-plan: &plan { <<: *sold, limit: { quota: 9, per: month } }
policies:
  - { <<: *sold, name: credit, limit: { quota: 0, per: never } }
  - { <<: *plan, name: a, then: credit }
  - { <<: *plan, name: b, then: credit }
  - { <<: *plan, name: c, then: credits }
  - { <<: *plan, name: d, then: a }
  - { <<: *plan, name: e, then: credit, cost: tokens }
  - { <<: *plan, name: f, then: credit, mode: split }
  - { <<: *plan, name: g, then: credit, shadow: true }
  - { <<: *sold, name: h, then: credit, limit: { rate: 5/s } }
  - { <<: *sold, name: i, then: credit, limit: { quota: 0, per: never } }
  - { <<: *plan, name: j, then: credit }
  - { <<: *plan, name: k, then: credit }
  - { <<: *plan, name: l, then: credit }
  - { <<: *plan, name: m, then: credit }
  - { <<: *plan, name: n, then: credit }
  - { <<: *plan, name: o, then: credit }
  - { <<: *plan, name: p, then: credit }
# expect: 7:33: `then` names no policy: `credits`; did you mean `credit`?
# expect: 8:33: `then` names `a`, which is not prepaid credit; name a policy whose limit has `per: never`
# expect: 9:33: `then` names `credit`, which has another `cost`; give both policies the same `cost`
# expect: 10:33: `then` cannot be used in `mode: split`, where credit would pay while other regions have quota left; write `mode: strict`, or `mode: approximate`
# expect: 11:33: `then` would spend a customer's money, and a shadow policy must change nothing; remove one of them
# expect: 12:33: `then` needs a fixed-window quota; remove it, or write a limit such as `quota: 1000, per: month`
# expect: 13:33: prepaid credit cannot have `then`: there is one step, and no chain; remove it
# expect: 20:33: `then` names `credit`, which pays for 8 quotas already; remove it; this quota then limits what credit pays for too
