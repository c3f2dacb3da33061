#!/bin/sh
# Runs a member of the compose cluster: member.sh node|witness ADDRESS. Its first start also makes it one, by the verbs of
# docs/operating/cluster.md: fw-a founds the cluster, the others join with tokens from fw-a, whose control socket they have
# below /run/fw-a.
set -eu
role=$1
address=$2
socket=/run/tidegate/control.sock

is_member() {
    [ -e /var/lib/tidegate/identity.json ]
}

found() {
    is_member || tidegate cluster init --name compose --address "$address" || return
    # Only the first policy comes from the file. Whatever an operator has put in force since stays.
    tidegate policy history -o json | grep -q '"revision":' || tidegate policy apply /etc/tidegate/policy.toml --base 0
}

join() {
    is_member && return
    token=$(tidegate --control /run/fw-a/control.sock cluster token create --role "$role" 2>/dev/null) || return
    echo "$token" | tidegate cluster join - --address "$address"
}

become_member() {
    until [ -S $socket ]; do sleep 0.2; done
    if [ "$(hostname)" = fw-a ]; then how="found"; else how="join"; fi
    until $how; do sleep 1; done
}

# The engine writes the settings under `sysctls` in any order, and this one is reset by ip_forward. A node whose first wall has
# a hole does not start; the engine starts it again, and writes them anew.
if [ "$role" = node ] && [ "$(cat /proc/sys/net/ipv4/conf/all/accept_redirects)" != 0 ]; then
    echo "the kernel accepts ICMP redirects (net.ipv4.conf.all.accept_redirects is not 0); restarting the container"
    exit 1
fi

rm -f $socket
become_member &

stop() {
    kill "$daemon"
    wait "$daemon"
    exit 0
}
trap stop TERM INT

# Drills kill daemons: one that was killed starts again at once, and finds its interfaces as they were, as on a machine. All
# else is for the engine.
while :; do
    tidegate run --config "/etc/tidegate/$role.toml" &
    daemon=$!
    result=0
    wait "$daemon" || result=$?
    [ "$result" = 137 ] || exit "$result"
done
