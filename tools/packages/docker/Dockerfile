# `cargo xtask dist` builds this image. The context is this directory, and the build context `release` is the directory
# in a release's tarball.

FROM debian:bookworm-slim
LABEL org.opencontainers.image.title="Sakia" \
      org.opencontainers.image.description="A Kafka-protocol broker that replicates through an object store" \
      org.opencontainers.image.licenses="Apache-2.0"
# Object stores need the CA certificates, and the health check needs curl.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 sakia \
    && useradd --uid 10001 --gid 10001 --no-log-init --home-dir /var/lib/sakia --shell /usr/sbin/nologin sakia \
    && install -d -o sakia -g sakia -m 0750 /var/lib/sakia /var/lib/sakia/data \
    && install -o sakia -g sakia -m 0640 /dev/null /var/lib/sakia/data/first-start \
    && install -d /etc/sakia /usr/share/doc/sakia
COPY --from=release --chmod=755 sakia /usr/local/bin/sakia
COPY --from=release --chmod=644 LICENSE THIRD-PARTY-LICENSES.txt /usr/share/doc/sakia/
COPY --chmod=644 server.properties /etc/sakia/
COPY --chmod=755 run.sh /etc/kafka/docker/run
# This fails if the binary needs a newer glibc than the image has.
RUN sakia --version

# The IDs are numeric so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
WORKDIR /var/lib/sakia
VOLUME /var/lib/sakia
EXPOSE 9092 9093 9644
# The listener serves either HTTP or HTTPS, and its certificate need not name the loopback address.
HEALTHCHECK --interval=10s --timeout=5s --start-period=5m \
    CMD ["sh", "-c", "url=127.0.0.1:${SAKIA_HTTP_PORT:-9644}/health; \
        curl -fs --noproxy '*' http://$url || curl -fsk --noproxy '*' https://$url || exit 1"]
ENTRYPOINT ["sakia"]
CMD ["server", "--config", "/etc/sakia/server.properties"]
