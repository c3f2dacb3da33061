#!/bin/bash
# A standby needs the files that server.conf names. On the active node, the server must greet on its management port.
set -euo pipefail
if [ "$TIDEGATE_ROLE" = standby ]; then
    awk '$1 ~ /^(ca|cert|key|tls-auth|tls-crypt|crl-verify|client-config-dir)$/ { print $2 }' server.conf | xargs ls -dL
else
    read -r -t 3 </dev/tcp/127.0.0.1/7505 || { echo "the server does not answer" >&2; exit 1; }
fi
