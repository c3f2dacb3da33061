#!/usr/bin/env bash
# Runs a script as root in an emulated Debian machine, to test kernels and NIC drivers that this machine does not have.
#
#   run.sh KERNEL [SCRIPT [ARGUMENT...]]
#
# KERNEL is `stock` (Debian 12), `backports` (bookworm-backports), `trixie` (Debian 13), `latest` (trixie-backports), or
# `arm64` or `arm64-16k` (Debian 13 on ARM). The script finds `tidegate` and `tidegate-lab` of target/release in its PATH, or
# the `tidegate` that TIDEGATE_BIN names. Its output is shown, and its exit code is returned. An oops, a BUG or a WARNING of
# the kernel makes it fail. Without a script, the machine is only prepared.
#
#   VM_NICS    The NIC models, one for each link (default: "virtio virtio"). Link N connects that NIC, called hubNa, to a
#              virtio NIC called hubNb. A model is virtio, virtio:QUEUES (multi-queue, with all offloads), igb, e1000e or
#              vmxnet3. Device options of QEMU may follow a comma. The links reach nothing outside the machine.
#   VM_CPUS    The number of CPUs (default: 2).
#   VM_FILE    One more file or directory to copy into /payload.
#   VM_RESULT  The file that receives the script's /payload/result.
#   VM_COUNTS  If set, the machine has one CPU, and its clock advances by 1 ns for each instruction.
#   VM_ACCEL   `kvm` or `tcg` (default: KVM if it works).
#
# Needs root and the packages that `make vm-test` installs. Downloads are kept in target/vm and target/vm-arm64.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
[ $# -ge 1 ] || { sed -n '2,20p' "$0" >&2; exit 2; }
if [[ $1 = arm64* ]]; then
  architecture=arm64 cache=$root/target/vm-arm64 qemu=qemu-system-aarch64 qemu_package=qemu-system-arm
  machine=virt cpu=neoverse-n1 serial=ttyAMA
else
  architecture=amd64 cache=$root/target/vm qemu=qemu-system-x86_64 qemu_package=qemu-system-x86
  machine=q35 cpu=Nehalem serial=ttyS
fi
release=$1 kernel=$cache/$1
mkdir -p "$cache"
. "$here/prepare.sh"
prepare_qemu $qemu_package
prepare_root_$architecture
prepare_kernel "$release"
[ -s "$cache/accelerator" ] || find_accelerator "$release" >"$cache/accelerator"
[ $# -ge 2 ] || exit 0
script=$(readlink -f "$2")
shift 2

# QEMU runs in a network namespace of its own, which holds the tap devices of multi-queue NICs.
run=$(mktemp -d) netns=tg-vm-$$
trap 'rm -rf "$run"; ip netns del "$netns"' EXIT
ip netns add "$netns"
ip netns exec "$netns" sysctl -qw net.ipv6.conf.default.disable_ipv6=1

# The payload disk holds the binaries and the scripts, and takes the exit code back.
mkdir "$run/payload"
cp "${TIDEGATE_BIN:-$root/target/release/tidegate}" "$run/payload/tidegate"
cp "$here"/*.{sh,py} "$run/payload/"
[ -z "${VM_FILE:-}" ] || cp -r "$VM_FILE" "$run/payload/"
cp "$script" "$run/payload/"
(cd "$root" && cp -r --parents {cluster-tests,deploy}/namespaces "$run/payload/")
# An x86-64 guest runs the same Debian release as this machine, so it can use this machine's WireGuard tools.
[ $architecture != amd64 ] || cp "$root/target/release/tidegate-lab" /usr/bin/wg{,-quick} "$run/payload/"
install -m 755 "$here/first.sh" "$run/init"
{ (cd "$kernel/first" && find . | cpio -o -H newc --quiet); (cd "$run" && echo init | cpio -o -H newc --quiet); } >"$run/initrd"
{ printf 'exec bash /payload/%q' "$(basename "$script")"; [ $# = 0 ] || printf ' %q' "$@"; echo; } >"$run/payload/command"

nics=() link=0
for nic in ${VM_NICS-virtio virtio}; do
  model=${nic%%,*} options=${nic#"${nic%%,*}"} a=hub${link}a b=hub${link}b
  if [[ $model = virtio:* ]]; then
    # Only a tap device gives a virtio NIC several queues and offloads.
    queues=${model#*:}
    model=virtio-net-pci,mq=on,vectors=$((2 * queues + 2))
    ip -n "$netns" link add "hub$link" up type bridge mcast_snooping 0
    ip -n "$netns" tuntap add "$a" mode tap vnet_hdr multi_queue
    ip -n "$netns" tuntap add "$b" mode tap vnet_hdr
    for tap in "$a" "$b"; do ip -n "$netns" link set "$tap" up mtu 9500 master "hub$link"; done
    nics+=(-netdev "tap,id=$a,ifname=$a,script=no,downscript=no,queues=$queues" -netdev "tap,id=$b,ifname=$b,script=no,downscript=no")
  else
    [ "$model" != virtio ] || model=virtio-net-pci
    nics+=(-netdev "hubport,hubid=$link,id=$a" -netdev "hubport,hubid=$link,id=$b")
  fi
  # init.sh names the NICs by the last two bytes of their addresses.
  nics+=(-device "$model,netdev=$a,mac=52:54:00:00:0$link:01,romfile=$options")
  nics+=(-device "virtio-net-pci,netdev=$b,mac=52:54:00:00:0$link:02,romfile=")
  link=$((link + 1))
done

boot_options="console=${serial}0 SECOND_SERIAL=${serial}1 panic=-1 oops=panic quiet loglevel=4 net.ifnames=0 mitigations=off cryptomgr.notests"
if [ -n "${VM_COUNTS:-}" ]; then
  # Without rdrand, random numbers would dominate a connection's count. A newer model would copy memory with string
  # instructions, whose every iteration counts.
  VM_CPUS=1 accelerator=(-accel tcg -icount shift=0 -rtc clock=vm -cpu Nehalem,+rdrand)
  boot_options+=" tidegate.counts_instructions=1 random.trust_cpu=on tsc=reliable tsc_early_khz=1000000 no_timer_check nowatchdog"
elif [ "${VM_ACCEL:-$(cat "$cache/accelerator")}" = kvm ]; then
  accelerator=(-accel kvm -cpu host)
else
  accelerator=(-accel tcg,thread=multi -cpu $cpu)
fi
# Ends a machine that does not reach the script in two minutes. init.sh reports that point on the second serial port.
watch_boot() {
  for _ in $(seq 120); do
    [ -e "$run/booted" ] && [ ! -s "$run/booted" ] || return 0
    sleep 1
  done
  kill -KILL "$(cat "$run/pid")"
}
boot() {
  mkfs.ext4 -q -F -d "$run/payload" "$run/payload.img" 512M >/dev/null
  : >"$run/booted"
  watch_boot &
  ip netns exec "$netns" timeout --foreground -k 10 "${VM_LIMIT_S:-900}" $qemu -machine $machine "${accelerator[@]}" \
    -smp "${VM_CPUS:-2}" -m 2048 -nodefaults -display none -no-reboot -serial stdio -serial "file:$run/booted" "${nics[@]}" \
    -pidfile "$run/pid" -kernel "$kernel/vmlinuz" -initrd "$run/initrd" \
    -append "$boot_options" \
    -drive "file=$cache/root.img,if=virtio,format=raw,snapshot=on" \
    -drive "file=$kernel/modules.img,if=virtio,format=raw,snapshot=on" \
    -drive "file=$run/payload.img,if=virtio,format=raw,cache=unsafe" </dev/null 2> >(grep -v 'not connected to host network' >&2) |
    stdbuf -oL tr -d '\r'
}
# Under emulation, a boot occasionally hangs, or QEMU aborts while the guest probes its NICs. A script never runs twice.
for attempt in 1 2 3; do
  status=0
  boot || status=$?
  [ ! -s "$run/booted" ] || break
  say "boot $attempt of 3 did not reach the script"
  rm "$run/booted"
  wait
done
[ $status = 0 ] || say "the machine did not power off by itself"
e2fsck -fy "$run/payload.img" >/dev/null 2>&1 || true
code=$(debugfs -R "cat /exit-code" "$run/payload.img" 2>/dev/null)
[ -n "$code" ] || { say "the script did not finish"; exit 1; }
[ -z "${VM_RESULT:-}" ] || debugfs -R "cat /result" "$run/payload.img" >"$VM_RESULT" 2>/dev/null
exit "$code"
