#!/usr/bin/env bash
# Runs all VM tests, or explains why they cannot run on this machine.
set -uo pipefail
cd "$(dirname "$0")"
. /etc/os-release
if [ "$(uname -m)" != x86_64 ] || [ "${VERSION_CODENAME:-}" != bookworm ]; then
  echo "nothing was tested: the VM can only be built on Debian 12 on x86-64" >&2
  exit 1
fi
failed=0
# KERNEL SCRIPT [ARGUMENT...]
run() {
  echo "=== $*${VM_NICS:+ ($VM_NICS)}"
  ./run.sh "$@" || failed=1
}
run stock bond.sh
run stock express.sh
run stock neighbours.sh
run stock vlans.sh card
run stock vlans.sh veth
run backports vlans.sh veth

# vmxnet3 has native XDP since Linux 6.6, and igb has zero-copy since 6.14.
drivers="virtio:4 virtio:4 igb igb e1000e e1000e vmxnet3 vmxnet3"
VM_CPUS=4 VM_NICS=$drivers run stock drivers.sh native native generic generic
VM_CPUS=4 VM_NICS=$drivers run latest drivers.sh native native generic native
# virtio has zero-copy only if it uses the DMA API.
VM_NICS="igb igb virtio:2,disable-legacy=on,iommu_platform=on e1000e" run latest zero-copy.sh
VM_NICS="igb virtio:4,ctrl_guest_offloads=off virtio:4" run stock modes.sh
VM_NICS="virtio:2 virtio:2 virtio:2 virtio:2" run stock pair.sh
run stock wireguard.sh
[ $failed = 0 ] && echo "all tests passed" || echo "a test failed" >&2
exit $failed
