x-l: &l { domain: d, match: [{ key: a }], limit: { rate: 1/s }, mode: split }
policies:
  - { <<: *l, name: a, replaces: [b, c] }
  - { <<: *l, name: b, replaces: [c] }
  - { <<: *l, name: c, replaces: [d] }
  - { <<: *l, name: d, replaces: [b] }
# expect: 5:34: `replaces` leads back to `c`, so a request could be left without any limit; let only one replace the other
