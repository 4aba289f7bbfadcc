# One region's daemon, small and without root.
#
#   docker build -f deploy/Dockerfile -t quorate .
#   docker run --read-only -v ./region:/etc/quorate:ro -v quorate:/var/lib/quorate quorate
#   docker run -p 127.0.0.1:8000-8023:8000-8023 -e QUORATE_ADMIN=8003 quorate dev --expose   # the README's tour
#
# Callers in other containers need `listen: { http: 0.0.0.0:8080, grpc: 0.0.0.0:8081 }` in the region file.
# Whoever reaches those ports can change counts: see docs/operating/security.md.
#
# /bin/ratelimit runs it in the place of envoyproxy/ratelimit: see docs/reference/ratelimit.md.
#
# The daemon needs no init. It handles SIGTERM (drain, then exit 0) and SIGHUP, and starts no other process.

FROM rust:1.95-slim-bookworm AS build
# `dev` builds in a quarter of the time, for trying things out.
ARG PROFILE=dist
# Builds for several platforms run at once, so each has caches of its own.
ARG TARGETARCH
WORKDIR /build
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry,id=quorate-registry-${TARGETARCH} \
    --mount=type=cache,target=/build/target,id=quorate-target-${TARGETARCH}-${PROFILE} \
    cargo build --locked --profile "$PROFILE" -p quorate --bin quorate \
    && find target -maxdepth 2 -name quorate -type f -exec cp {} /quorate \;

FROM debian:bookworm-slim
# The latest public CA certificates, for a Redis or collector behind TLS. They also install openssl.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 10001 --user-group --no-create-home --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate \
    && install -d -o quorate -g quorate -m 0700 /var/lib/quorate \
    && install -d /etc/quorate \
    && ln -s /usr/local/bin/quorate /bin/ratelimit
COPY --from=build /quorate /usr/local/bin/quorate
USER 10001:10001
# Only this folder is written to: everything else may be read-only.
VOLUME /var/lib/quorate
ENV QUORATE_CONFIG=/etc/quorate/region.yaml
# HTTP, gRPC, other regions, admin, and the debug port of /bin/ratelimit.
EXPOSE 8080 8081 8082 8083 6070
# Healthy means ready. Exit code 1 is "not ready", and `docker inspect` shows the reason. Set QUORATE_ADMIN if
# the admin listener has another address. A standalone /bin/ratelimit has no admin listener.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["sh", "-c", "quorate status --ready || /bin/ratelimit --probe"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["quorate"]
CMD ["serve"]
