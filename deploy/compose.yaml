# Three regions on one machine, each a member, two replicas, a Redis and an Envoy; also Prometheus and Grafana.
#
#   docker compose -f deploy/compose.yaml up --build --wait
#
#   region      HTTP   admin, console   Envoy         shared
#   us-east     8000   8003             10000         Prometheus 9090
#   eu-west     8010   8013             10010         Grafana    3000
#   ap-south    8020   8023             10020
#
# The console asks for the region's token, and commands have it inside the container:
#
#   docker exec quorate-us-east cat /run/quorate/admin-token
#   docker exec quorate-us-east quorate status
#
# Partition a region from the others, then heal it. Its Redis, Envoy and callers stay connected.
#
#   docker network disconnect quorate_wan quorate-us-east
#   docker network connect quorate_wan quorate-us-east
#
# For evaluation only: all ports are on loopback, and the authority's key is in a volume. `down -v` removes
# everything.
name: quorate

x-daemon: &daemon
  image: quorate:latest
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    # `dev` builds in three minutes instead of ten.
    args: { PROFILE: "${PROFILE:-dist}" }
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 1536m
  pids_limit: 256
  stop_grace_period: 30s
  restart: unless-stopped

# A member's admin token, for the daemon and for commands under `docker exec`.
x-token: &token
  QUORATE_ADMIN_TOKEN_FILE: /run/quorate/admin-token
  QUORATE_TOKEN_FILE: /run/quorate/admin-token

# Envoy finds a region's member and replicas under their shared alias, `quorate`.
x-replica: &replica
  <<: *daemon
  deploy: { replicas: 2 }
  volumes: ["./compose/region.yaml:/etc/quorate/region.yaml:ro"]

x-redis: &redis
  image: redis:7.2-bookworm
  # No persistence, as this is a demonstration: a restart counts as data loss. No eviction: an
  # absent bucket counts as full. No password: only the region's own network reaches Redis.
  command: [redis-server, --save, "", --appendonly, "no", --maxmemory, 192mb, --maxmemory-policy, noeviction, --hz, "100", --protected-mode, "no"]
  user: redis
  read_only: true
  tmpfs: [/data]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 256m
  restart: unless-stopped
  healthcheck: { test: [CMD, redis-cli, ping], interval: 5s, timeout: 3s, retries: 3 }

x-envoy: &envoy
  image: envoyproxy/envoy:v1.40.0
  # deploy/envoy.yaml with container addresses. A second listener that answers "hello" stands in for the
  # service.
  entrypoint: [/bin/sh, -c]
  command:
    - |
      sed -e 's/127.0.0.1, port_value: 10000 /0.0.0.0, port_value: 10000 /' \
          -e 's/127.0.0.1, port_value: 8081 /quorate, port_value: 8081 /' \
          -e 's/type: STATIC/type: STRICT_DNS/' /etc/quorate/envoy.yaml > /tmp/envoy.yaml
      exec envoy -c /tmp/envoy.yaml --config-yaml "$$(cat /etc/quorate/service.yaml)" --concurrency 1 --log-level warn
  volumes:
    - ./envoy.yaml:/etc/quorate/envoy.yaml:ro
    - ./compose/service.yaml:/etc/quorate/service.yaml:ro
  user: "101"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 256m
  restart: unless-stopped

services:
  # Runs once to create the peer certificates and admin tokens.
  certificates:
    <<: *daemon
    restart: "no"
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE]
    network_mode: none
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        /certificates.sh /tls us-east:quorate-us-east eu-west:quorate-eu-west ap-south:quorate-ap-south
        chown -R quorate: /tls/us-east /tls/eu-west /tls/ap-south
    healthcheck: { disable: true }
    volumes:
      - ./certificates.sh:/certificates.sh:ro
      - authority:/tls/authority
      - tls-us-east:/tls/us-east
      - tls-eu-west:/tls/eu-west
      - tls-ap-south:/tls/ap-south

  us-east:
    <<: *daemon
    container_name: quorate-us-east
    environment: { <<: *token, QUORATE_REGION: us-east }
    depends_on: { certificates: { condition: service_completed_successfully } }
    networks: { us-east: { aliases: [quorate] }, wan: {} }
    ports: ["127.0.0.1:8000:8080", "127.0.0.1:8001:8081", "127.0.0.1:8003:8083"]
    volumes:
      - ./compose/region.yaml:/etc/quorate/region.yaml:ro
      - ../config/policies.yaml:/etc/quorate/policies.yaml:ro
      - tls-us-east:/run/quorate:ro
      - data-us-east:/var/lib/quorate
  replica-us-east:
    <<: *replica
    environment: { QUORATE_REGION: us-east, QUORATE_ROLE: replica, QUORATE_WORKERS: "1" }
    networks: { us-east: { aliases: [quorate] } }
  redis-us-east:
    <<: *redis
    networks: { us-east: { aliases: [redis] } }
  envoy-us-east:
    <<: *envoy
    networks: [us-east]
    ports: ["127.0.0.1:10000:10000"]

  eu-west:
    <<: *daemon
    container_name: quorate-eu-west
    environment: { <<: *token, QUORATE_REGION: eu-west }
    depends_on: { certificates: { condition: service_completed_successfully } }
    networks: { eu-west: { aliases: [quorate] }, wan: {} }
    ports: ["127.0.0.1:8010:8080", "127.0.0.1:8011:8081", "127.0.0.1:8013:8083"]
    volumes:
      - ./compose/region.yaml:/etc/quorate/region.yaml:ro
      - ../config/policies.yaml:/etc/quorate/policies.yaml:ro
      - tls-eu-west:/run/quorate:ro
      - data-eu-west:/var/lib/quorate
  replica-eu-west:
    <<: *replica
    environment: { QUORATE_REGION: eu-west, QUORATE_ROLE: replica, QUORATE_WORKERS: "1" }
    networks: { eu-west: { aliases: [quorate] } }
  redis-eu-west:
    <<: *redis
    networks: { eu-west: { aliases: [redis] } }
  envoy-eu-west:
    <<: *envoy
    networks: [eu-west]
    ports: ["127.0.0.1:10010:10000"]

  ap-south:
    <<: *daemon
    container_name: quorate-ap-south
    environment: { <<: *token, QUORATE_REGION: ap-south }
    depends_on: { certificates: { condition: service_completed_successfully } }
    networks: { ap-south: { aliases: [quorate] }, wan: {} }
    ports: ["127.0.0.1:8020:8080", "127.0.0.1:8021:8081", "127.0.0.1:8023:8083"]
    volumes:
      - ./compose/region.yaml:/etc/quorate/region.yaml:ro
      - ../config/policies.yaml:/etc/quorate/policies.yaml:ro
      - tls-ap-south:/run/quorate:ro
      - data-ap-south:/var/lib/quorate
  replica-ap-south:
    <<: *replica
    environment: { QUORATE_REGION: ap-south, QUORATE_ROLE: replica, QUORATE_WORKERS: "1" }
    networks: { ap-south: { aliases: [quorate] } }
  redis-ap-south:
    <<: *redis
    networks: { ap-south: { aliases: [redis] } }
  envoy-ap-south:
    <<: *envoy
    networks: [ap-south]
    ports: ["127.0.0.1:10020:10000"]

  # Joins each region's own network, so it can still scrape a partitioned region.
  prometheus:
    image: prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/prometheus.yaml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=2d
    networks: [us-east, eu-west, ap-south, dashboards]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    restart: unless-stopped
  grafana:
    image: grafana/grafana:12.0.2
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/quorate/dashboards/quorate.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
    networks: [dashboards]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasources.yaml:/etc/grafana/provisioning/datasources/quorate.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/quorate.yaml:ro
      - ./grafana/dashboards:/etc/quorate/dashboards:ro
      - grafana:/var/lib/grafana
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    restart: unless-stopped

networks:
  us-east: {}
  eu-west: {}
  ap-south: {}
  # The network between regions. It holds only the members and has no outside access.
  wan: { internal: true }
  dashboards: {}

volumes:
  authority: {}
  tls-us-east: {}
  tls-eu-west: {}
  tls-ap-south: {}
  data-us-east: {}
  data-eu-west: {}
  data-ap-south: {}
  prometheus: {}
  grafana: {}
