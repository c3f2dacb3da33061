#!/bin/sh
# Runs connect_ip.py with the Python environment that `make setup` has created.
set -eu
scripts=$(dirname "$0")
python=$scripts/../../target/tools/python/bin/python3
[ -x "$python" ] || { echo "aioquic is missing: run \`make setup\`" >&2; exit 1; }
exec "$python" "$scripts/connect_ip.py" "$@"
