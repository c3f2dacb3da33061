#!/bin/sh
# Puts the programs that tests compare Tidegate with into target/tools. `make setup` runs it.
# Debian's packages are unpacked and not installed, because installing them would start servers.
set -eu
cd "$(dirname "$0")/.."
tools=$PWD/target/tools

unpack() {
    directory=$tools/$1
    shift
    [ ! -d "$directory/root" ] || return 0
    echo "unpacking: $*"
    rm -rf "$directory"
    mkdir -p "$directory"
    (
        cd "$directory"
        download="apt-get -o APT::Sandbox::User=root -qq download"
        # The package lists may be missing or out of date.
        $download "$@" || { ${SUDO:-} apt-get update -qq && $download "$@"; }
        for package in *.deb; do dpkg-deb -x "$package" new; done
        rm ./*.deb
        mv new root
    )
}

unpack nfdump nfdump
unpack routers bird2 libssh-gcrypt-4 frr libyang2 libc-ares2 libjson-c5
unpack radius freeradius freeradius-common libfreeradius3 libtalloc2 libpcre3

requirements=cluster-tests/requirements.txt
if ! cmp -s $requirements "$tools/python/requirements.txt"; then
    echo "installing: Python packages"
    python3 -m venv --clear "$tools/python"
    "$tools/python/bin/python3" -m pip install --quiet --requirement $requirements
    cp $requirements "$tools/python"
fi
