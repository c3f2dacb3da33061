#!/bin/bash
# This is the VM's init process. It runs the given script, saves the exit code and powers off. The run fails if the
# kernel has logged a fault.
export PATH=/payload:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 TERM=dumb
mount -t proc proc /proc
mount -t sysfs sys /sys
for at in /run /tmp /dev/shm; do mkdir -p $at; mount -t tmpfs tmpfs $at; done
mount -t bpf bpf /sys/fs/bpf
[ -e /dev/fd ] || ln -s /proc/self/fd /dev/fd
mount -o ro /dev/vdb /lib/modules
hostname vm
ip link set lo up
# Names each NIC after its link and its end of the link, which run.sh has put into its MAC address.
modprobe -a virtio_net igb e1000e vmxnet3
for card in /sys/class/net/eth*; do
  [ -e "$card" ] || continue
  read -r _ _ _ _ wire end < <(tr : ' ' <"$card/address")
  ip link set "$(basename "$card")" name "hub${wire#0}$([ "$end" = 01 ] && echo a || echo b)"
done
echo booted >"/dev/$SECOND_SERIAL"
bash /payload/command </dev/null
code=$?
# Notices about the CPU's vulnerabilities also contain "WARNING", but do not begin with it.
if dmesg -t | grep -E '^WARNING|WARNING: (CPU|.* at )|\bBUG\b|Oops|transmit queue .* timed out|TX timeout|Unit Hang'; then
  echo "WRONG: the kernel has logged a fault"
  dmesg | tail -n 60
  code=1
fi
echo $code >/payload/exit-code
sync
umount -l /payload
sync
echo o >/proc/sysrq-trigger
sleep 60
