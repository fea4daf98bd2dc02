# From the repository root: docker build -f server/dist/Dockerfile -t quorate .

FROM rust:1-slim-bookworm AS build
WORKDIR /quorate
COPY . .
RUN ["cargo", "build", "--profile=release-lto", "--locked", "--package", "quorate"]
# The final image has no tools, so create the data directory here.
RUN ["install", "--directory", "--mode=0700", "/data"]
WORKDIR /programs
RUN cp /quorate/target/release-lto/quorate /quorate/target/release-lto/quoratectl . \
    && ln quorate etcd && ln quoratectl etcdctl && ln quoratectl etcdutl

FROM busybox:1.37-musl AS tools

# Provides libc and CA certificates, but no shell.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /programs /usr/local/bin
COPY --from=build --chown=nonroot:nonroot /data /data
COPY --from=tools /bin/wget /usr/local/bin/wget

USER nonroot
VOLUME /data
EXPOSE 2379/tcp 2380/tcp 2380/udp
# These have the lowest precedence, so a configuration file, variables and flags all override them.
ENV QUORATE_DEFAULT_DATA_DIR=/data \
    QUORATE_DEFAULT_ETCD_WORKING_DIR=/var/lib/etcd \
    QUORATE_DEFAULT_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379 \
    QUORATE_DEFAULT_LISTEN_METRICS_URLS=http://127.0.0.1:2381
STOPSIGNAL SIGTERM
HEALTHCHECK --start-period=10s --interval=10s --timeout=5s \
    CMD ["/usr/local/bin/wget", "-q", "-O", "/dev/null", "http://127.0.0.1:2381/livez"]
ENTRYPOINT ["/usr/local/bin/quorate"]
