x-l: &l { domain: d, match: [{ key: a }], limit: { quota: 1, per: day }, mode: strict, customer_key: a }
policies:
  - { <<: *l, name: typo, replaces: [montly, typo, far, free] }
  - { <<: *l, name: far, domain: e }
  - { name: free, domain: d, match: [{ key: b }], exempt: true }
  - { <<: *l, name: partly, replaces: [monthly, credit] }
  - { <<: *l, name: monthly, then: credit }
  - { <<: *l, name: daily, then: credit, only: { op: search } }
  - { <<: *l, name: credit, limit: { quota: 0, per: never } }
# expect: 3:37: `replaces` names no policy: `montly`; did you mean `monthly`?
# expect: 3:37: `replaces` names the policy itself; name another one
# expect: 3:37: `replaces` names `far`, which has another domain; a request has only one: remove it
# expect: 3:37: `replaces` names `free`, which exempts requests from all policies; give that one an `except`
# expect: 6:39: `replaces` names `monthly`, which shares its credit with `daily`; name `daily` too
# expect: 6:39: `replaces` names `credit`, which does not apply by itself; name its quota `monthly`
# expect: 8:34: `then` names `credit`, which also pays for `monthly`; give both quotas the same `only`, `except` and `prices`
