#!/bin/sh
# Puts the programs that tests compare Tidegate with into target/tools. `make setup` runs it.
# Debian's packages are unpacked and not installed, because installing them would start servers.
set -eu
cd "$(dirname "$0")/.."
tools=$PWD/target/tools
apt_get=$PWD/cluster-tests/apt-get.sh
if ! command -v apt-get >/dev/null; then
    echo "this system has no apt, so the tests that need Debian's builds of other programs will fail"
    exit 0
fi

unpack() {
    directory=$tools/$1
    shift
    [ "$(cat "$directory/packages" 2>/dev/null)" != "$*" ] || return 0
    echo "unpacking: $*"
    rm -rf "$directory"
    mkdir -p "$directory"
    (
        cd "$directory"
        download="apt-get -o APT::Sandbox::User=root -qq download"
        # The package lists may be missing or out of date.
        $download "$@" || { "$apt_get" update -qq && $download "$@"; }
        for package in *.deb; do dpkg-deb -x "$package" new; done
        rm ./*.deb
        mv new root
        echo "$*" >packages
    )
}

# The libraries that differ between Debian 12 and 13.
if grep -qs '^VERSION_CODENAME=bookworm$' /etc/os-release; then
    routers="libssh-gcrypt-4 libyang2 libc-ares2"
    radius=libpcre3
    services="libevent-2.1-7 libpython3.11 liblog4cplus-2.0.5 libldap-2.5-0"
else
    routers="libssh-4 libyang3 libcares2 liblua5.3-0 libprotobuf-c1 libunwind8"
    radius=
    services="libevent-2.1-7t64 libpython3.13 liblog4cplus-2.0.5t64 libldap2 libhiredis1.1.0"
fi
unpack nfdump nfdump
unpack routers bird2 frr frr-pythontools libjson-c5 $routers
unpack radius freeradius freeradius-common libfreeradius3 libtalloc2 $radius
unpack services unbound libnghttp2-14 libprotobuf-c1 chrony libedit2 \
    kea-dhcp4-server kea-common libmariadb3 libpq5 libsasl2-2 libgssapi-krb5-2 $services
unpack feeds fail2ban crowdsec tor-geoipdb
