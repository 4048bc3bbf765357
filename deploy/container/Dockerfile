# docker build -f deploy/container/Dockerfile --build-arg QUORATE_COMMIT="$(git rev-parse --short=10 HEAD)" -t "quorate:$(deploy/version)" .
FROM rust:1.100-bookworm AS build
# Profile-guided optimization needs these.
RUN apt-get update && apt-get install -y --no-install-recommends python3 && rustup component add llvm-tools
WORKDIR /source
COPY . .
# For `quorate --version`. The build context has no .git.
ARG QUORATE_COMMIT
RUN REQUIRE_TOOLS=1 make optimized && strip target/optimized/quorate && deploy/licenses >target/THIRD-PARTY-LICENSES
RUN deploy/documentation target/share

FROM debian:bookworm-slim
# deploy/version writes the version.
LABEL org.opencontainers.image.title="Quorate" \
      org.opencontainers.image.version="0.3.0" \
      org.opencontainers.image.licenses="Apache-2.0"
# Backups to object stores need the CA certificates. The Helm chart uses curl to query the Kubernetes API and the node.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl libstdc++6 && rm -rf /var/lib/apt/lists/*
COPY --from=build /source/target/optimized/quorate /usr/bin/quorate
COPY --from=build /source/LICENSE /source/target/THIRD-PARTY-LICENSES /usr/share/doc/quorate/
COPY --from=build /source/target/share/ /usr/share/
RUN mkdir /data && chown 6379:6379 /data
USER 6379:6379
WORKDIR /data
VOLUME /data
# Client port, HTTP port, cluster bus.
EXPOSE 6379 9379 16379
ENTRYPOINT ["/usr/bin/quorate"]
CMD ["server", "--listen", "0.0.0.0:6379", "--data-dir", "/data"]
