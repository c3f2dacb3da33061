#!/usr/bin/env bash
# Runs in an emulated ARM machine whose pages have PAGE-BYTES bytes: arm-guest.sh PAGE-BYTES
set -u
here=$(dirname "$0") failed=0
# Opening a port can take a minute, because the verifier of BPF programs is emulated too.
export patience_s=300
machine="$(uname -m) $(getconf PAGESIZE)"
[ "$machine" = "aarch64 $1" ] || { echo "WRONG: the machine and its page size are $machine"; exit 1; }
bash "$here/smoke.sh" xdp tc || failed=1
bash "$here/restore.sh" /payload/0.10.0 || failed=1
exit $failed
