region: a
cluster: { name: c, regions: { a: 'http://127.0.0.1:8082' } }
limit_headers: { http: x-ratelimit, envoy: none, grpc: [RateLimit, old], reset: unix }
# expect: 3:24: `limit_headers.http` is `x-ratelimit`; write `all`, `RateLimit`, `X-RateLimit`, `RateLimit-Limit` or `none`
# expect: 3:37: unknown key `envoy` in `limit_headers`; it may be `http`, `grpc`, `x_ratelimit_of` or `reset`
# expect: 3:68: `limit_headers.grpc` is `old`; write `all`, `RateLimit`, `X-RateLimit`, `RateLimit-Limit` or `none`
# expect: 3:81: `limit_headers.reset` is `unix`; write `seconds` or `epoch`
