#!/bin/bash
# Runs an example from deploy/namespaces that needs a distribution kernel: namespace.sh EXAMPLE
# The PPPoE server needs pseudo-terminals.
mkdir -p /dev/pts && mount -t devpts devpts /dev/pts
# This kernel does not use the fast path on veth, and loading it takes ten seconds for each port.
export NODE_SETTINGS='express.mode = "off"'
AWAIT_S=240 HEARTBEAT_MS=400 exec /payload/cluster-tests/namespaces/test.sh "$1"
