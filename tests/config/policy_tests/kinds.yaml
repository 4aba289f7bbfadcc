x-priced: &priced
  match: [{ key: ip, group: { v4: 24 } }]
  only: { method: [GET, POST] }
  except: { path: /free }
  prices: [{ for: { method: POST }, cost: 3 }, { for: { path: /gift }, cost: 0 }]
  mode: strict
policies:
  - { <<: *priced, name: bucket, domain: bucket, limit: { rate: 4/m } }
  - { <<: *priced, name: quota, domain: quota, limit: { quota: 4, per: minute }, mode: approximate }
  - { <<: *priced, name: window, domain: window, limit: { quota: 4, per: 1m, algorithm: sliding_window } }
  - { <<: *priced, name: log, domain: log, limit: { quota: 4, per: 1m, algorithm: sliding_log } }
  - { <<: *priced, name: split-log, domain: split-log, limit: { quota: 4, per: 1m, algorithm: sliding_log }, mode: split }
  - { <<: *priced, name: permits, domain: permits, limit: { concurrent: 4, ttl: 1m } }
tests:
  - name: bucket
    steps:
      - { check: { domain: bucket, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { bucket: 1 } }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: POST } }, by: bucket }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: GET } }, by: bucket }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { check: { domain: bucket, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
  - name: quota
    steps:
      - { check: { domain: quota, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { quota: 1 } }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: POST } }, by: quota }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: GET } }, by: quota }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { check: { domain: quota, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
  - name: window
    steps:
      - { check: { domain: window, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { window: 1 } }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: POST } }, by: window }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: GET } }, by: window }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { check: { domain: window, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
  - name: log
    steps:
      - { check: { domain: log, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { log: 1 } }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: POST } }, by: log }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: GET } }, by: log }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { check: { domain: log, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
  - name: split-log
    steps:
      - { check: { domain: split-log, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { split-log: 1 } }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: POST } }, by: split-log }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: GET } }, by: split-log }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { check: { domain: split-log, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
  - name: permits
    steps:
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.1, method: POST } }, expect: allowed, remaining: { permits: 1 } }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: POST } }, by: permits }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: GET, path: /gift } }, times: 9, expect: allowed }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: GET } }, expect: allowed }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: GET } }, by: permits }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: GET, path: /free } }, policies: [] }
      - { wait: 3m }
      - { acquire: { domain: permits, attributes: { ip: 192.0.2.2, method: GET } }, times: 4, expect: allowed }
