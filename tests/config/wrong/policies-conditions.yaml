x-l: &l { domain: d, match: [{ key: a }], limit: { rate: 1/s }, mode: split }
policies:
  - { <<: *l, name: a, only: {} }
  - { <<: *l, name: b, only: { method:POST } }
  - { <<: *l, name: c, only: [{ key: method, value: POST }] }
  - { <<: *l, name: d, except: { path: { route: "/users/:id" } } }
  - { <<: *l, name: e, except: { path: { rout: /a }, ip: { network: 10.0.0.1/8 }, m: [] } }
  - { <<: *l, name: f, only: { path: { route: /a, absent: true } } }
  - { <<: *l, name: g, prices: [{ for: { a: b }, cost: 0.5 }, { cost: 2 }] }
  - { <<: *l, name: h, cost: tokens, prices: [{ for: { a: b }, cost: 2 }] }
  - { <<: *l, name: i, match: [{ key: ip, group: { v4: 33 } }, { key: b, group: { v4: 8 }, shared: true }] }
  - { <<: *l, name: j, match: [{ key: ip, group: { v4: 24 } }], customer_key: ip }
  - { name: k, domain: d, match: [{ key: a }], exempt: true, replaces: [a] }
# expect: 3:30: `only` has 0 keys; name 1 to 64 keys with their values, such as `{ method: [POST, PUT] }`
# expect: 4:32: `method:POST` in `only` is no key with a value; write `key: value` with a space after the colon, or `key: { absent: true }`
# expect: 5:31: `only` is written like `match`; name 1 to 64 keys with their values, such as `{ method: [POST, PUT] }`
# expect: 6:49: `except.path.route` is no route: `/users/:id`; write a parameter as `{name}`, and the rest of a path as `{*name}`
# expect: 7:42: unknown key `rout` in `except.path`; did you mean `route`?
# expect: 7:69: `except.ip.network` has bits set beyond its length: `10.0.0.1/8`; write `10.0.0.0/8`, or the address without a length
# expect: 7:86: `except.m` has 0 items; give it 1 to 10000, or leave it out
# expect: 8:38: `only.path` does not name one kind of value; give it one of `value`, `network`, `route` and `absent`; a list of such means any of them
# expect: 9:56: `prices.cost` is not a whole number: `0.5`; write a whole number from 0 to 1000000000
# expect: 9:63: `prices.for` is missing; say which requests have this price, such as `for: { path: /v1/search }`
# expect: 10:38: `prices` multiplies a request's plain `cost`, and this policy charges a named one; remove `cost`, or let the caller send the priced amount
# expect: 11:56: `match.group.v4` is too large: `33`; write a whole number from 0 to 32
# expect: 11:92: `shared` stands beside `group`; remove one of them; `only` can say which addresses the policy counts
# expect: 12:79: `customer_key` names `ip`, whose values share a bucket or occur twice; name a key that `match` has once, without `shared: true` or `group`
# expect: 13:62: `replaces` means nothing beside `exempt: true`, which replaces all; remove it
