#!/bin/sh
# Unpacks Debian's packages, once, into PROGRAMS/root: unpack.sh PROGRAMS PACKAGE... Installing them would start servers.
# Prints where their libraries are, for LD_LIBRARY_PATH. Exit code 77: they cannot be had.
set -eu
programs=$1
shift
if [ ! -d "$programs/root" ]; then
    mkdir -p "$programs/new"
    (
        cd "$programs/new"
        apt-get -o APT::Sandbox::User=root -qq download "$@" || exit
        for package in *.deb; do dpkg-deb -x "$package" root || exit; done
    ) >&2 || exit 77
    mv "$programs/new/root" "$programs/root"
fi
libraries=lib/$(uname -m)-linux-gnu
# FRR keeps its own in a folder below.
echo "$programs/root/usr/$libraries:$programs/root/usr/$libraries/frr:$programs/root/$libraries"
