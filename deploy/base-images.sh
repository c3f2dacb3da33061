#!/usr/bin/env bash
# Builds the base images of deploy/Dockerfile from Debian packages and the local Rust toolchain, and tags them with
# their registry names. Use this script if the container engine cannot reach a registry.
#
#   deploy/base-images.sh              debian:bookworm-slim and rust:1-slim-bookworm
#   deploy/base-images.sh IMAGE...     only the given images; prom/prometheus:latest is also supported
#
# Existing images are left unchanged. The script needs root or sudo, and installs debootstrap.
set -euo pipefail

DEBIAN=debian:bookworm-slim
RUST=rust:1-slim-bookworm
PROMETHEUS=prom/prometheus:latest

SUDO=$([ "$(id -u)" = 0 ] || echo sudo)
work=$(mktemp -d "${TMPDIR:-/tmp}/tg-base-images.XXXXXX")
trap '$SUDO rm -rf --one-file-system "$work"' EXIT
trap 'exit 130' INT TERM

fail() {
    echo "deploy/base-images.sh: $*" >&2
    exit 1
}

# Prints this machine's apt sources for Debian 12, or the official Debian mirror if there are none.
sources() {
    local found
    found=$(apt-get indextargets --format 'deb $(REPO_URI) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' 2>/dev/null |
        grep -E ' bookworm(-updates|-security)? main$' | sort -u) || true
    echo "${found:-deb http://deb.debian.org/debian bookworm main}"
}

make_debian() {
    command -v debootstrap >/dev/null || "$(dirname "$0")/../cluster-tests/setup-packages.sh" debootstrap ||
        fail "debootstrap is missing and cannot be installed: install it, then run this again"
    local tree=$work/debian mirror
    mirror=$(sources | awk '$3 == "bookworm" { print $2; exit }')
    $SUDO debootstrap --variant=minbase bookworm "$tree" "${mirror:-http://deb.debian.org/debian}" >"$work/log" 2>&1 ||
        { tail -n 5 "$work/log" >&2 && fail "debootstrap failed"; }
    sources | $SUDO tee "$tree/etc/apt/sources.list" >/dev/null
    # As in the official image, disable apt's caches and omit the documentation.
    echo 'Dir::Cache::pkgcache ""; Dir::Cache::srcpkgcache "";' | $SUDO tee "$tree/etc/apt/apt.conf.d/docker-clean" >/dev/null
    $SUDO tar -C "$tree" -c --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/lists/*' \
        --exclude='./usr/share/doc/*' --exclude='./usr/share/man/*' --exclude='./usr/share/locale/*' . |
        docker import --change 'CMD ["bash"]' - "$DEBIAN" >/dev/null
}

make_rust() {
    command -v rustc >/dev/null || fail "there is no Rust toolchain to copy: install it from rustup.rs, then run this again"
    local toolchain
    toolchain=$(rustc --print sysroot)
    # The container uses the same package registries as this machine, so it must trust the same CAs.
    cp /etc/ssl/certs/ca-certificates.crt "$work/"
    cat >"$work/Dockerfile" <<DOCKERFILE
FROM $DEBIAN
RUN apt-get update -q && apt-get install -y -q --no-install-recommends ca-certificates gcc libc6-dev && \
    rm -rf /var/lib/apt/lists/*
COPY toolchain /usr/local
COPY ca-certificates.crt /etc/ssl/certs/
DOCKERFILE
    tar -c -C "$work" Dockerfile ca-certificates.crt \
        -C "$toolchain" --transform 's,^\(bin\|lib\|libexec\)\(/\|$\),toolchain/\1\2,' bin lib libexec |
        docker build -q -t "$RUST" - >/dev/null
}

make_prometheus() {
    docker build -q -t "$PROMETHEUS" - >/dev/null <<DOCKERFILE
FROM $DEBIAN
RUN apt-get update -q && apt-get install -y -q --no-install-recommends prometheus && \
    rm -rf /var/lib/apt/lists/* /var/lib/prometheus && install -d -o nobody /prometheus
USER nobody
WORKDIR /prometheus
ENTRYPOINT ["prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
DOCKERFILE
}

ensure() {
    if docker image inspect "$1" >/dev/null 2>&1; then
        echo "$1 already exists"
        return
    fi
    # The other two images are based on the Debian image.
    [ "$1" = "$DEBIAN" ] || ensure "$DEBIAN"
    echo "building $1 ..."
    case "$1" in
    "$DEBIAN") make_debian ;;
    "$RUST") make_rust ;;
    "$PROMETHEUS") make_prometheus ;;
    *) fail "cannot build $1: the supported images are $DEBIAN, $RUST and $PROMETHEUS" ;;
    esac
}

docker version >/dev/null || fail "cannot connect to a container engine: see the message above"
[ $# -gt 0 ] || set -- "$DEBIAN" "$RUST"
for image in "$@"; do
    ensure "$image"
done
