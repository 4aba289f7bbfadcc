# Istio's ingress gateway asks service/ about each request that has an x-tenant header.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: { name: tenant-limits, namespace: istio-system }
spec:
  workloadSelector:
    labels: { istio: ingressgateway }
  configPatches:
    - applyTo: HTTP_FILTER
      match:
        context: GATEWAY
        listener:
          filterChain:
            filter:
              name: envoy.filters.network.http_connection_manager
              subFilter: { name: envoy.filters.http.router }
      patch:
        operation: INSERT_BEFORE
        value:
          name: envoy.filters.http.ratelimit
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
            domain: api
            timeout: 1.1s
            rate_limit_service:
              transport_api_version: V3
              grpc_service:
                envoy_grpc:
                  cluster_name: outbound|8081||ratelimit.ratelimit.svc.cluster.local
                # If a pod is gone, ask another. A request that had reached it may be charged twice.
                retry_policy:
                  retry_on: connect-failure,reset,refused-stream
                  num_retries: 5
                  host_selection_retry_max_attempts: 50
                  retry_host_predicate:
                    - name: envoy.retry_host_predicates.previous_hosts
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                  # Just long enough for a change of health to apply. With no pod left, a request waits for all retries.
                  retry_back_off: { base_interval: 0.004s, max_interval: 0.004s }
                # Always copy this with `retry_policy`, or Envoy also takes `max_interval` as the timeout of a try.
                initial_metadata: [{ key: x-envoy-upstream-rq-per-try-timeout-ms, value: "0" }]
    - applyTo: VIRTUAL_HOST
      match: { context: GATEWAY }
      patch:
        operation: MERGE
        value:
          rate_limits:
            - actions: [{ request_headers: { header_name: x-tenant, descriptor_key: tenant } }]
