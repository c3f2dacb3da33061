#!/bin/sh
# Runs a host that is attached to the Compose cluster: host.sh client|server|laptop PROGRAM...
set -eu

# Replaces Docker's gateway with a virtual address.
route_via() {
    ip route replace default via "$1"
}

case $1 in
client) route_via 198.18.1.1 ;;
laptop) ip route del default ;;
server)
    route_via 198.18.2.2
    mkdir -p /srv
    [ -e /srv/64MiB ] || head -c 67108864 /dev/urandom >/srv/64MiB
    echo "hello from the server" >/srv/index.html
    httpd -h /srv
    iperf3 --server --daemon
    ;;
esac
shift
exec "$@"
