#!/bin/sh
# Applies the leases of udhcpc. Its default script would also overwrite the node's /etc/resolv.conf.
set -eu
case $1 in
deconfig)
    ip -4 address flush dev "$interface"
    ;;
bound | renew)
    address=$ip/${mask:-32}
    ip -4 address show dev "$interface" | grep -qF " $address " || ip -4 address flush dev "$interface"
    ip address replace "$address" dev "$interface"
    ip route replace default via "${router%% *}" dev "$interface" onlink
    ;;
esac
