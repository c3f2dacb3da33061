#!/bin/sh
# Runs a member of the Compose cluster: member.sh node|witness ADDRESS BACKUP_ADDRESS. The first start uses the
# commands from docs/operating/cluster.md. fw-a creates the cluster, and the other members join with tokens that they
# request through fw-a's control socket, which is mounted under /run/fw-a.
set -eu
role=$1
addresses="$2 $3"
socket=/run/tidegate/control.sock

is_member() {
    [ -e /var/lib/tidegate/identity.json ]
}

# Waits for about a minute at most, until a line of the status matches.
wait_for_status() {
    for _ in $(seq 200); do
        tidegate status 2>/dev/null | grep -q "$1" && break
        sleep 0.3
    done
}

create_cluster() {
    is_member || tidegate cluster init --name compose --address $addresses || return
    # Apply the file only as the initial policy, so that an operator's later changes are kept.
    tidegate policy history -o json | grep -q '"revision":' && return
    # If both nodes are ready when the groups appear, each group starts on its preferred node.
    wait_for_status '\([3-9]\) of \1 members connected'
    wait_for_status '^replication: in sync'
    tidegate policy apply /etc/tidegate/policy.toml --base 0
}

join() {
    is_member && return
    token=$(tidegate --control /run/fw-a/control.sock cluster token create --role "$role" 2>/dev/null) || return
    echo "$token" | tidegate cluster join - --address $addresses
}

become_member() {
    until [ -S $socket ]; do sleep 0.2; done
    [ "$role" = witness ] || wait_for_status '^ports: *2 of 2 up'
    if [ "$(hostname)" = fw-a ]; then setup_command="create_cluster"; else setup_command="join"; fi
    until $setup_command; do sleep 1; done
}

# Makes the fail-closed settings of docs/operating/security.md. Docker's `sysctls` cannot make them, because it applies
# them in random order, and because its versions disagree about the settings of single interfaces.
configure_kernel() {
    for name in accept_redirects secure_redirects send_redirects accept_source_route accept_ra; do
        echo 0 | tee /run/sysctl/ipv[46]/conf/*/$name >/dev/null
    done
    # Docker's default route does not lead through the firewall's networks.
    ip route del default
}

# All nodes need the same key for the tunnel gateway, so the first to start creates it in a shared volume.
create_gateway_key() (
    cd /var/lib/gateway
    exec 9>lock
    flock 9
    [ -s gateway.pem ] || {
        openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out gateway.key
        openssl req -x509 -key gateway.key -days 3650 -subj /CN=vpn -addext subjectAltName=IP:198.18.1.1 \
            -addext basicConstraints=critical,CA:FALSE -out gateway.pem
    }
)

if [ "$role" = node ]; then
    configure_kernel
    create_gateway_key
fi

rm -f $socket
become_member &

stop() {
    kill "$daemon"
    wait "$daemon"
    exit 0
}
trap stop TERM INT

# Drills kill the daemon with SIGKILL. Restart it immediately in the same container, so that its interfaces keep their
# state as on a real machine. Docker handles every other exit.
while :; do
    tidegate run --config "/etc/tidegate/$role.toml" &
    daemon=$!
    result=0
    wait "$daemon" || result=$?
    [ "$result" = 137 ] || exit "$result"
done
