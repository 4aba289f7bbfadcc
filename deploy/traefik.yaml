# Traefik in front of a service, asking the Quorate daemon of its own region about every request.
#
# It passes on what it knows of a request, and the policies have the rules: see docs/public-api.md, which also
# has the section `forward_auth` that Quorate's region file needs.
#
# Adjust the ports: 3000 (your service), 8080 (Quorate's `listen.http`).
# This is dynamic configuration for the file provider (`--providers.file.filename=traefik.yaml`).
#
# Traefik relays any response other than 2xx: 429 with its headers, or 503. It cannot pass on the rate limit
# headers of a request that is admitted.
#
# A denial has X-Ratelimit-Reason if its cause is in Quorate, and not the tenant's limit. The access log is static
# configuration, so start Traefik with:
#
#   --accessLog.format=json --accessLog.fields.headers.names.X-Ratelimit-Reason=keep
http:
  routers:
    service:
      rule: PathPrefix(`/`)
      middlewares: [ strip-forged, quorate ]
      service: service
  middlewares:
    # Load balancers pass these on from their clients, and Traefik would trust them.
    strip-forged:
      headers:
        customRequestHeaders:
          X-Forwarded-Method: ""
          X-Forwarded-Host: ""
          X-Forwarded-Uri: ""
          X-Original-Method: ""
          X-Original-URI: ""
          # The access log would show a client's own.
          X-Ratelimit-Reason: ""
          # CGI, PHP and WSGI services would read these as X-Tenant and X-API-Key.
          X_Tenant: ""
          X_API_Key: ""
          X_API-Key: ""
          X-API_Key: ""
    quorate:
      forwardAuth:
        address: http://127.0.0.1:8080/v1/forward-auth
        # Behind a load balancer, all clients have its address unless you set all three:
        # - true here;
        # - `--entryPoints.NAME.forwardedHeaders.trustedIPs=ADDRESSES` to the load balancer's addresses;
        # - `trusted_proxies: 2` in the region file.
        trustForwardHeader: false
  services:
    service:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:3000
