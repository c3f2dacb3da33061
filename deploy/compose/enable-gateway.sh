#!/bin/sh
# Adds the tunnel gateway and the laptop's user to the active policy, as in docs/operating/tunnel-gateway.md. These
# settings are not in policy.toml, because each cluster has its own certificate and password.
set -eu
umask 077
cd /var/lib/gateway
tidegate policy export >policy.toml
if grep -q '^\[gateway\]' policy.toml; then
    echo "the tunnel gateway is already enabled"
    exit 0
fi
[ -s password ] || openssl rand -hex 16 >password
cat >>policy.toml <<END

[[zone]]
name = "tunnel"

[gateway]
group = 1
inside = "inside"
certificate = """
$(cat gateway.pem)
"""

[[auth_group]]
name = "staff"
pool = ["198.18.9.0/24"]
targets = ["198.18.2.100/32"]
inactivity = 30

[[user]]
name = "demo"
password = "$(tidegate gateway hash-password <password)"
group = "staff"

[[rule]]
name = "tunnel-to-server"
from = "tunnel"
to = "inside"
source = "any"
destination = "any"
application = "any"
action = "permit"
END
tidegate policy apply policy.toml --comment "enable the tunnel gateway"
