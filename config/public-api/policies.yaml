# The rules of a public API. docs/public-api.md explains them, and tests.yaml tests them.
policies:
  - name: anonymous
    domain: api
    match: [{ key: ip, group: { v4: 24, v6: 56 } }]
    only: { api_key: { absent: true } }
    except: { method: OPTIONS }
    limit: { quota: 60, per: hour }
    mode: strict
  - name: campus
    domain: api
    match: [{ key: ip }]
    only: { api_key: { absent: true }, ip: { network: [198.51.100.0/24, "2001:db8:ca00::/40"] } }
    except: { method: OPTIONS }
    replaces: [anonymous]
    limit: { quota: 600, per: hour }
    mode: strict
  - name: keys
    domain: api
    match: [{ key: api_key }]
    except: { method: OPTIONS }
    prices: [{ for: { path: /v1/search }, cost: 5 }]
    limit: { quota: 5000, per: hour }
    mode: strict
  - name: exports
    domain: api
    match: [{ key: api_key }]
    only: { method: [POST, PUT], path: { route: "/v1/users/{id}/export" } }
    limit: { quota: 10, per: day }
    mode: strict
