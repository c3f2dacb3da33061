# Builds the image of a node. The last stage compiles Tidegate from source. The `binary` stage instead copies
# target/release/tidegate, which must have been built for Debian 12:
#
#   docker build -f deploy/Dockerfile -t tidegate .
#   docker build -f deploy/Dockerfile -t tidegate --target binary .
#
# Without BuildKit, Docker builds every stage in file order up to the requested one.

FROM debian:bookworm-slim AS base
# The daemon needs the two libraries and nft. Health checks, tests and operators use curl and busybox's ip, ping and
# httpd. The Compose tour adds iperf3 and openssl. A volume inherits the mode of its mount point, so mode 700 keeps a
# member's state private.
RUN apt-get update -q && \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends \
        libelf1 zlib1g nftables curl busybox iperf3 openssl && \
    rm -rf /var/lib/apt/lists/* && \
    for tool in ip ping httpd; do ln -s /bin/busybox /usr/local/bin/$tool; done && \
    install -d -m 700 /var/lib/tidegate
ENV PATH=/opt/tidegate:$PATH
ENTRYPOINT ["tidegate"]
CMD ["run", "--config", "/etc/tidegate/node.toml"]

FROM base AS binary
# `make compose-test` selects the quick build instead.
ARG BINARY_DIRECTORY=target/release
# The wildcard lets this step succeed without a binary, which happens when a later stage builds from source.
COPY LICENSE ${BINARY_DIRECTORY}/tidegat[e] /opt/tidegate/

FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY Makefile .
RUN apt-get update -q && \
    apt-get install -y -q --no-install-recommends $(sed -n 's/^BUILD_PACKAGES := //p' Makefile) && \
    rm -rf /var/lib/apt/lists/*
COPY . .
RUN cargo build --locked --release --package tidegate --bin tidegate

FROM base AS source
COPY LICENSE /opt/tidegate/
COPY --from=build /src/target/release/tidegate /opt/tidegate/
