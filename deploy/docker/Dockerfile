# From the top of the repository: docker build -f deploy/docker/Dockerfile -t bbq .
FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --profile dist --bin bbq
# A quarter of the size, but panics name no lines.
RUN strip --strip-debug target/dist/bbq

# The same Debian as above, because the binary uses its C library.
FROM debian:bookworm-slim
COPY --from=build /source/target/dist/bbq /usr/local/bin/bbq
RUN install -d -o 10001 -g 10001 /data
# A numeric user, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
# The server keeps its data in ./bbq-data, and the commands look for their profile there.
WORKDIR /data
VOLUME /data
ENV BBQ_LISTEN=0.0.0.0:6789
EXPOSE 6789/udp 6789/tcp
STOPSIGNAL SIGTERM
ENTRYPOINT ["bbq"]
CMD ["serve"]
