policies:
  - { name: a, domain: d, match: [{ key: a }], mode: split, limit: { rate: 10, burst: 1 } }
  - { name: b, domain: d, match: [{ key: b }], mode: split, limit: { rate: 10/w, burst: 1 } }
  - { name: c, domain: d, match: [{ key: c }], mode: split, limit: { rate: -1/s, burst: 1 } }
  - { name: d, domain: d, match: [{ key: d }], mode: split, limit: { rate: 1.5/s, burst: 1.5 } }
  - { name: e, domain: d, match: [{ key: e }], mode: split, limit: { rate: 1/s, burst: 0 } }
  - { name: f, domain: d, match: [{ key: f }], mode: split, limit: { rate: 0/s, burst: 5 } }
  - { name: g, domain: d, match: [{ key: g }], mode: split, limit: 10/s }
  - { name: h, domain: d, match: [{ key: h }], mode: split, limit: { rate: .inf/s, burst: .nan } }
# expect: 2:76: `limit.rate` has no unit of time: `10`; write an amount and a unit of time, such as `1000/s` (s, m, h or d)
# expect: 3:76: `limit.rate` has an unknown unit of time: `w`; write an amount and a unit of time, such as `1000/s` (s, m, h or d)
# expect: 4:76: `limit.rate` is not a whole number: `-1`; write a whole number from 0 to 4294967296
# expect: 5:76: `limit.rate` is not a whole number: `1.5`; write `90/m`, which is the same rate
# expect: 5:90: `limit.burst` is not a whole number: `1.5`; write a whole number from 0 to 4294967296
# expect: 6:68: a burst of 0 denies everything, whatever the rate; give it a burst of at least 1, or `rate: 0/s` if that is meant
# expect: 7:68: a rate of 0 never refills the burst of 5; give it a rate, or `burst: 0` to deny everything
# expect: 8:68: `limit` is a single value; write `key: value` entries there, such as `rate`, `burst`, `quota`
# expect: 9:76: `limit.rate` is not a whole number: `.inf`; write a whole number from 0 to 4294967296
# expect: 9:91: `limit.burst` is not a whole number: `.nan`; write a whole number from 0 to 4294967296
