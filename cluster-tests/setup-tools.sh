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

unpack nfdump nfdump
unpack routers bird2 libssh-gcrypt-4 frr frr-pythontools libyang2 libc-ares2 libjson-c5
unpack radius freeradius freeradius-common libfreeradius3 libtalloc2 libpcre3
unpack services unbound libevent-2.1-7 libnghttp2-14 libprotobuf-c1 libpython3.11 chrony libedit2 \
    kea-dhcp4-server kea-common liblog4cplus-2.0.5 libmariadb3 libpq5 libldap-2.5-0 libsasl2-2 libgssapi-krb5-2
unpack feeds fail2ban crowdsec tor-geoipdb
