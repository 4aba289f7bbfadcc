# Envoy in front of a service, asking the Quorate daemon of its own region about every request.
#
# It passes on what it knows of a request, and the policies have the rules: see docs/public-api.md.
#
# Adjust the ports: 10000 (clients), 3000 (your service), 8081 (Quorate's `listen.grpc`).
# tests/it/envoy.rs runs Envoy with this file. To try it with `quorate dev`, whose first gRPC port is 8001:
#
#   envoy --config-yaml "$(sed 's/port_value: 8081/port_value: 8001/' deploy/envoy.yaml)"
#   curl -i -H 'x-tenant: 42' http://127.0.0.1:10000/
static_resources:
  listeners:
    - name: public
      address: { socket_address: { address: 127.0.0.1, port_value: 10000 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: public
                # Keep clients from forging their address, respelling a path, or sending `x_tenant`, which
                # CGI, PHP and WSGI services read as `x-tenant`. Behind a load balancer, add
                # `xff_num_trusted_hops: 1`.
                use_remote_address: true
                normalize_path: true
                merge_slashes: true
                common_http_protocol_options: { headers_with_underscores_action: DROP_HEADER }
                # `reason` is set if a denial's cause is in Quorate, and not the tenant's limit. `would_deny` names
                # the shadow policies that would have denied.
                access_log:
                  - name: envoy.access_loggers.stdout
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
                      log_format:
                        text_format_source:
                          inline_string: >
                            [%START_TIME%] %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% "%REQ(:METHOD)% %REQ(:PATH)%"
                            %RESPONSE_CODE% %RESPONSE_FLAGS% reason=%RESP(X-RATELIMIT-REASON)%
                            would_deny=%DYNAMIC_METADATA(envoy.filters.http.ratelimit:would_deny)%
                http_filters:
                  # Envoy sends a header's first value, and your service may read its last. So refuse two that
                  # differ, as Quorate does behind other proxies. Name each header of `rate_limits` below.
                  - name: envoy.filters.http.lua
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          function envoy_on_request(request)
                            local headers = request:headers()
                            for _, name in ipairs({ "x-tenant", "x-api-key" }) do
                              for at = 1, headers:getNumValues(name) - 1 do
                                if headers:getAtIndex(name, at) ~= headers:getAtIndex(name, 0) then
                                  request:respond({ [":status"] = "400" }, name .. " has two values")
                                end
                              end
                            end
                          end
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      # The `domain` of your policies.
                      domain: api
                      # Must exceed the policies' longest `wait` (default 1 s), or Envoy abandons requests
                      # that are waiting for a lease. A new tenant, or one that changes region, may wait one
                      # or two round trips to the leader; a returning one normally does not wait.
                      # It covers all tries, and one at a daemon that hangs takes 1.3 s. A request waits this
                      # long only if every daemon hangs.
                      timeout: 6s
                      # If no daemon answers in time, false admits the request and true answers 500 (or
                      # `status_on_error`). A policy's `on_store_failure` covers failures of Redis.
                      failure_mode_deny: false
                      # Off by default. Quorate sends these headers, and RateLimit, RateLimit-Policy and
                      # Retry-After. To use Envoy's without duplicates, set
                      # `limit_headers: { grpc: RateLimit }` in the region file.
                      enable_x_ratelimit_headers: "OFF"
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: { cluster_name: quorate }
                          # If a daemon is gone or hangs, ask another. A request that had reached it may be charged twice.
                          retry_policy:
                            retry_on: connect-failure,reset,refused-stream
                            num_retries: 7
                            host_selection_retry_max_attempts: 50
                            retry_host_predicate:
                              - name: envoy.retry_host_predicates.previous_hosts
                                typed_config:
                                  "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                            # With the priorities below, it tries a second daemon of one priority before the next.
                            retry_priority:
                              name: envoy.retry_priorities.previous_priorities
                              typed_config:
                                "@type": type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig
                                update_frequency: 2
                            # Just long enough for a change of health to apply. With no daemon left, a request waits for all retries.
                            retry_back_off: { base_interval: 0.004s, max_interval: 0.004s }
                          # Always copy this with `retry_policy`, or Envoy also takes `max_interval` as the timeout of a try.
                          initial_metadata: [{ key: x-envoy-upstream-rq-per-try-timeout-ms, value: "0" }]
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  name: routes
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          route:
                            cluster: service
                            rate_limits:
                              # One descriptor with all that Envoy knows. Its first entry has the others
                              # matched as attributes are, and `remote_address` as `ip`.
                              - actions:
                                  - generic_key: { descriptor_key: quorate, descriptor_value: request }
                                  - remote_address: {}
                                  - request_headers: { header_name: ":method", descriptor_key: method }
                                  - request_headers: { header_name: ":authority", descriptor_key: host, skip_if_absent: true }
                                  - request_headers: { header_name: ":path", descriptor_key: path, skip_if_absent: true }
                                  - request_headers: { header_name: x-tenant, descriptor_key: tenant, skip_if_absent: true }
                                  - request_headers: { header_name: x-api-key, descriptor_key: api_key, skip_if_absent: true }
  clusters:
    - name: service
      type: STATIC
      connect_timeout: 1s
      load_assignment:
        cluster_name: service
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 3000 } } }
    - name: quorate
      type: STATIC
      connect_timeout: 1s
      # gRPC needs HTTP/2. One connection carries all of a worker's requests.
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            # A daemon that hangs misses a ping, and its requests go to another. One that waits for a lease
            # answers pings, so its requests are not sent twice.
            http2_protocol_options: { connection_keepalive: { interval: 0.25s, timeout: 1s } }
      # Envoy admits what overflows these limits unchecked, and one client can exceed the default of 1,024.
      circuit_breakers:
        thresholds: [{ max_requests: 1000000, max_pending_requests: 1000000, max_retries: 1000000 }]
      # Ask unready daemons only if none is ready. The default of 50 (percent) asks them sooner. With 0,
      # Envoy would then ask none and admit everything, even under `on_store_failure: deny`.
      # Without the merge window, a change of health applies before the retries are used up.
      common_lb_config: { healthy_panic_threshold: { value: 1 }, update_merge_window: 0s }
      # A daemon whose connection fails is unready at once, until it passes a health check. Otherwise all
      # retries would go to it while it is the last ready one.
      outlier_detection:
        split_external_local_origin_errors: true
        consecutive_local_origin_failure: 1
        max_ejection_percent: 100
        interval: 1s
        base_ejection_time: 5s
        max_ejection_time: 5s
        enforcing_consecutive_5xx: 0
        enforcing_success_rate: 0
        enforcing_local_origin_success_rate: 0
      # Stops sending requests to a draining daemon, within its `drain_wait`.
      health_checks:
        - timeout: 1s
          interval: 0.5s
          no_traffic_interval: 0.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
          grpc_health_check: {}
      load_assignment:
        cluster_name: quorate
        endpoints:
          - lb_endpoints:
              - endpoint: { address: &local { socket_address: { address: 127.0.0.1, port_value: 8081 } } }
        # Another region as the second choice, while no daemon of this one is ready, as when its Redis is down.
        # It also gets a request that two daemons of this region have failed.
        # The bound holds. Use TLS between regions.
        # Priorities 2 and 3 repeat the daemons without health checks: if none is ready, the nearest that
        # answers decides, by `on_store_failure`.
        # The factor keeps all requests here while one daemon in a hundred is ready.
        #   - priority: 1
        #     lb_endpoints:
        #       - endpoint: { address: &other { socket_address: { address: 127.0.0.1, port_value: 8011 } } }
        #   - priority: 2
        #     lb_endpoints:
        #       - endpoint: { address: *local, health_check_config: { disable_active_health_check: true } }
        #   - priority: 3
        #     lb_endpoints:
        #       - endpoint: { address: *other, health_check_config: { disable_active_health_check: true } }
        # policy: { overprovisioning_factor: 10000 }
