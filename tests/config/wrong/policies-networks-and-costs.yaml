policies:
  - { name: a, domain: d, match: [{ key: ip, network: 198.51.100.17/28 }], unlimited: true }
  - { name: b, domain: d, match: [{ key: ip, network: 198.51.100.0/33 }], unlimited: true }
  - { name: c, domain: d, match: [{ key: ip, network: 10.0.0.0/8, value: x }], unlimited: true }
  - { name: d, domain: d, match: [{ key: k }], cost: 5, mode: split, limit: { rate: 5/s } }
  - { name: e, domain: d, match: [{ key: k }], cost: tokens, unlimited: true }
# expect: 2:55: `match.network` has bits set beyond its length: `198.51.100.17/28`; write `198.51.100.16/28`, or the address without a length
# expect: 3:55: `match.network` is no address or network: `198.51.100.0/33`; write one such as `198.51.100.16/28` or `2001:db8::/32`
# expect: 4:55: `match.network` stands beside `value`; remove one of them
# expect: 5:54: `cost` is a number: `5`; name one of the request's `costs`, such as `cost: tokens`; the request says how much
# expect: 6:48: `cost` means nothing beside `unlimited: true`; remove one of them
