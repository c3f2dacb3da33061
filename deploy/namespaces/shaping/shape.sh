#!/bin/sh
# Limits the upload of a DHCP or PPPoE uplink, and then runs its client: shape.sh KBIT_PER_S COMMAND...
# ICMP, DNS and voice (DSCP EF) go first. So do DHCP, ARP and PPP's own packets, which are not classified.
set -eu
rate=$1
shift
tc qdisc delete dev wan root 2>/dev/null || true
tc -batch - <<END
qdisc add dev wan root handle 1: htb default 10
class add dev wan parent 1: classid 1:1 htb rate ${rate}kbit quantum 1514
class add dev wan parent 1:1 classid 1:10 htb rate $((rate / 4))kbit ceil ${rate}kbit prio 0 quantum 1514
class add dev wan parent 1:1 classid 1:20 htb rate $((rate * 3 / 4))kbit ceil ${rate}kbit prio 1 quantum 1514
END
# Without fq_codel, a queue of about 50 ms is the next best choice.
tc qdisc add dev wan parent 1:20 fq_codel 2>/dev/null || tc qdisc add dev wan parent 1:20 bfifo limit $((rate * 6 + 3000))
nft -f - <<END
table ip shaping
delete table ip shaping
table ip shaping {
    chain postrouting {
        type filter hook postrouting priority mangle
        iifname != inner accept
        meta priority set 1:20
        ip protocol icmp meta priority set 1:10
        udp dport 53 meta priority set 1:10
        ip dscp ef meta priority set 1:10
    }
}
END
exec "$@"
