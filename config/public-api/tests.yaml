# Run these with `quorate test tests.yaml`.
policies: policies.yaml
region: region.yaml
tests:
  - name: a network shares sixty an hour
    steps:
      - { request: { ip: 192.0.2.1 }, times: 60, expect: allowed }
      - { request: { ip: 192.0.2.2 }, expect: denied, by: anonymous }
      - { request: { ip: 192.0.2.2, headers: { x-api-key: a } }, expect: allowed }
      - { wait: 1h }
      - { request: { ip: 192.0.2.2 }, expect: allowed }
  - name: so does an IPv6 site
    steps:
      - { request: { ip: "2001:db8:0:100::1" }, times: 60, expect: allowed }
      - { request: { ip: "2001:db8:0:1ff::1" }, expect: denied, by: anonymous }
      - { request: { ip: "2001:db8:0:200::1" }, expect: allowed }
  - name: each address on the campus has six hundred
    steps:
      - { request: { ip: 198.51.100.1 }, times: 600, expect: allowed, policies: [campus] }
      - { request: { ip: 198.51.100.1 }, expect: denied, by: campus }
      - { request: { ip: 198.51.100.2 }, expect: allowed }
  - name: a search costs five, and a preflight nothing
    steps:
      - { request: { path: "/v1/search?q=a", headers: &key { x-api-key: a } }, times: 1000, every: 100ms, expect: allowed }
      - { request: { path: /v1/users/7, headers: *key }, expect: denied, by: keys }
      - { request: { method: OPTIONS, path: /v1/search, headers: *key }, expect: allowed }
  - name: ten exports a day, of any users
    steps:
      - { request: { method: POST, path: /v1/users/7/export, headers: *key }, times: 10, every: 1m, expect: allowed }
      - { request: { method: PUT, path: /v1/users/8/export, headers: *key }, expect: denied, by: exports }
      - { request: { method: GET, path: /v1/users/8/export, headers: *key }, expect: allowed }
