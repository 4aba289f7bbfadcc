x-daily: &daily { domain: api, limit: { quota: 2, per: day }, mode: strict }
policies:
  - { <<: *daily, name: anonymous, match: [{ key: ip, group: { v4: 24, v6: 56 } }], only: { api_key: { absent: true } } }
  - { <<: *daily, name: campus, match: [{ key: ip }], only: { ip: { network: 198.51.100.0/24 } }, replaces: [anonymous] }
  - { <<: *daily, name: keys, match: [{ key: api_key }], except: [{ method: OPTIONS }, { path: "/public/*" }] }
  - { <<: *daily, name: exports, match: [{ key: api_key }], only: { method: [POST, PUT], path: { route: "/users/{id}/export" } } }
  - { <<: *daily, name: next, match: [{ key: api_key }], only: { path: /new }, replaces: [keys], limit: { quota: 1, per: day }, shadow: true }
forward_auth:
  domain: api
  trusted_proxies: 1
  attributes: { api_key: "header:x-api-key", ip: client-ip, method: method, path: path }
x-key: &key { X-Api-Key: k1 }
tests:
  - name: an address counts only without a key
    steps:
      - { request: { headers: *key }, policies: [keys] }
      - { request: { ip: "2001:db8:0:100::1" }, policies: [anonymous] }
      - { request: { ip: "2001:db8:0:1ff::1", headers: { X-Api-Key: "" } }, policies: [anonymous], expect: allowed }
      - { request: { ip: "2001:db8:0:101::1" }, by: anonymous }
      - { request: { ip: 198.51.100.7 }, policies: [campus] }
  - name: no spelling gets round `only`
    steps:
      - { request: { method: POST, path: "/users/7/export?a=b", headers: *key }, policies: [keys, exports] }
      - { request: { method: put, path: "/users/7/export", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "/users/7/%65xport", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "/users/7/export/", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "/Users/7/EXPORT", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "//users/7/./export;v=1", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "/users/a%2Fb/export", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: "/public/../users/7/export", headers: *key }, policies: [keys, exports] }
      - { request: { method: PUT, path: /users/7/8/export, headers: *key }, policies: [keys] }
  - name: no spelling gets into `except`
    steps:
      - { request: { path: /public/logo.png, headers: *key }, policies: [] }
      - { request: { method: OPTIONS, headers: *key }, policies: [] }
      - { request: { path: /public/../secret, headers: *key }, policies: [keys] }
      - { request: { path: /secret/../public/logo.png, headers: *key }, policies: [keys] }
      - { request: { path: /PUBLIC/logo.png, headers: *key }, policies: [keys] }
      - { request: { method: options, headers: *key }, policies: [keys] }
  - name: a shadow replaces nothing
    steps:
      - { request: { path: /new, headers: *key }, policies: [keys, next], would_deny: [] }
      - { request: { path: /new, headers: *key }, expect: allowed, would_deny: [next] }
  - name: a descriptor may end with the keys of conditions, and replace another's policy
    steps:
      - check: { domain: api, descriptors: [[{ key: api_key, value: k1 }, { key: method, value: OPTIONS }]] }
        policies: []
      - check: { domain: api, descriptors: [[{ key: ip, value: 192.0.2.1 }], [{ key: api_key, value: k1 }]] }
        policies: [keys]
      - check: { domain: api, descriptors: [[{ key: ip, value: 192.0.2.1 }], [{ key: ip, value: 198.51.100.7 }]] }
        policies: [campus]
