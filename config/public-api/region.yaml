# One region on this host, for the API of docs/public-api.md.
data_dir: data
store: { redis: { url: "redis://127.0.0.1:6379" } }
policies: policies.yaml
forward_auth:
  domain: api
  trusted_proxies: 1
  attributes: { api_key: "header:x-api-key", ip: client-ip, method: method, host: host, path: path }
