#!/bin/bash
# Runs an example from deploy/namespaces that needs a distribution kernel: namespace.sh EXAMPLE
AWAIT_S=240 HEARTBEAT_MS=400 exec /payload/cluster-tests/namespaces/test.sh "$1"
