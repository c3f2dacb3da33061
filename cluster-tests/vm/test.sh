#!/usr/bin/env bash
# Runs all VM tests, or explains why they cannot run on this machine. With the argument `smoke`, it runs only the short ones.
set -uo pipefail
cd "$(dirname "$0")"
. /etc/os-release
if [ "$(uname -m)" != x86_64 ] || [[ ! ${VERSION_CODENAME:-} =~ ^(bookworm|trixie)$ ]]; then
  echo "nothing was tested: the VM can only be built on Debian 12 or 13 on x86-64" >&2
  exit 1
fi
failed=0
# KERNEL SCRIPT [ARGUMENT...]
run() {
  echo "=== $*${VM_NICS:+ ($VM_NICS)}"
  ./run.sh "$@" || failed=1
}
finish() {
  [ $failed = 0 ] && echo "all tests passed" || echo "a test failed" >&2
  exit $failed
}
for kernel in stock trixie latest; do VM_NICS= run $kernel smoke.sh; done
VM_NICS= run stock stray-tags.sh
[ "${1:-}" != smoke ] || finish

VM_NICS="virtio virtio virtio" run stock bond.sh
VM_NICS="igb igb virtio" run stock lacp.sh
VM_NICS="igb virtio" run stock jumbo.sh limited
VM_NICS="igb virtio" run latest jumbo.sh full
run stock bound-sockets.sh
run stock fast-path.sh
run stock tc-mode.sh
run stock neighbours.sh
run stock vlans.sh card
run stock vlans.sh veth
run backports vlans.sh veth
VM_NICS="igb virtio e1000e" run stock hidden-tags.sh

# vmxnet3 has native XDP since Linux 6.6, and igb has zero-copy since 6.14.
drivers="virtio:4 virtio:4 igb igb e1000e e1000e vmxnet3 vmxnet3"
VM_CPUS=4 VM_NICS=$drivers run stock drivers.sh native native tc tc
VM_CPUS=4 VM_NICS=$drivers run latest drivers.sh native native tc native
# virtio offers zero-copy only if it uses the DMA API.
VM_NICS="igb igb virtio:2,disable-legacy=on,iommu_platform=on e1000e" run latest zero-copy.sh
VM_NICS="igb virtio:4,ctrl_guest_offloads=off virtio:4" run stock modes.sh
VM_NICS="virtio:2 virtio:2 virtio:2 virtio:2" run stock pair.sh
VM_NICS="virtio virtio virtio virtio" run stock balance.sh
VM_NICS="virtio igb igb virtio" run stock virtual-mac.sh
VM_NICS="virtio e1000e igb virtio" run stock virtual-mac.sh trunk
run stock wireguard.sh
run stock namespace.sh ipsec
run stock namespace.sh pppoe
# These examples need nothing from the kernel that a container host lacks, and emulation would distort the shaper's latency.
for example in dhcp openvpn; do
  echo "=== $example"
  PATH=$PWD/../../target/release:$PATH ../namespaces/test.sh $example || failed=1
done
finish
