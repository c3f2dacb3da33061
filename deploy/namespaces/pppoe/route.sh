#!/bin/sh
# pppd runs this once it has connected. Its option `defaultroute` would defer to the namespace's blackhole route.
exec ip route replace default dev "$1"
