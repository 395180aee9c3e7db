# From the top of the repository: docker build -f deploy/docker/Dockerfile -t bbq:0.1.0 .
FROM rust:1.100-bookworm AS toolchain

FROM toolchain AS build
# The build installs its linker with pip.
RUN apt-get update && apt-get install --yes --no-install-recommends python3-pip
WORKDIR /source
COPY . .
RUN make release

# A release replaces this stage with the binaries that were tested, and so skips the build; see tools/publish.
FROM scratch AS binaries
ARG TARGETARCH
COPY --from=build /source/target/packages/bbq /$TARGETARCH/bbq

FROM debian:bookworm-slim
ARG TARGETARCH
# The public CAs, for an identity provider, a collector of traces, or a server with a public certificate.
COPY --from=toolchain /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=binaries /$TARGETARCH/bbq /usr/local/bin/bbq
COPY deploy/docker/bbq.toml /etc/bbq/
COPY deploy/docker/healthcheck /usr/local/bin/
# The checkout's modes depend on the builder's umask, and the server refuses settings that others can write.
RUN chmod 644 /etc/bbq/bbq.toml && chmod 755 /usr/local/bin/healthcheck && install -d -o 10001 -g 10001 /data
# A numeric user, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
# The server keeps its data in ./bbq-data, and the commands look for their profile there.
WORKDIR /data
VOLUME /data
ENV BBQ_LISTEN=0.0.0.0:6789 BBQ_CONFIG=/etc/bbq/bbq.toml
EXPOSE 6789/udp 6789/tcp 6791/tcp
# The start period is for the recovery after a crash. The first success ends it.
HEALTHCHECK --interval=5s --timeout=5s --start-period=5m CMD ["healthcheck"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["bbq"]
CMD ["serve"]
