#!/usr/bin/env bash
# Installs a package in a fresh Debian 12 with systemd, and tests it there: test.sh PACKAGE. Needs root, debootstrap and
# systemd-nspawn. The machine is a folder with a network of its own; nothing of it stays but the base system, for the next
# time (target/package-test).
set -euo pipefail
package=$(readlink -f "$1")
here=$(dirname "$(readlink -f "$0")")
work=${TIDEGATE_PACKAGE_TEST:-$here/../../target/package-test}
name=tg-package-$$
# What the package depends on, what the test's traffic needs, and the programs that a node lives beside.
packages=systemd,iproute2,iputils-ping,netcat-openbsd,libelf1,zlib1g,nftables
packages+=,dbus,libpam-systemd,openssl,rsyslog-gnutls,firewalld,netbase,dnsmasq-base,systemd-resolved

mkdir -p "$work"
machine=$work/$name
pid=
clean() {
  trap - EXIT
  if [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null; then
    kill -KILL "$pid"
    wait "$pid" || true
  fi
  rm -rf "$machine" "/run/systemd/nspawn/propagate/$name"
}
trap clean EXIT
trap 'exit 130' INT TERM

# Another list needs another one.
base=$work/base-$(cksum <<<"$packages" | cut -d " " -f 1)
if [ ! -d "$base" ]; then
  echo "making a Debian 12 in $base"
  rm -rf "$work"/base*
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -v security | head -n 1)
  debootstrap --variant=minbase --include="$packages" bookworm "$work/base.new" $mirror >"$work/debootstrap.log" \
    || { tail -n 20 "$work/debootstrap.log" >&2; exit 1; }
  # The test starts each when its turn comes, and installs the two that exclude each other.
  chroot "$work/base.new" systemctl --quiet disable rsyslog firewalld systemd-resolved
  (cd "$work/base.new/root" && apt-get -o APT::Sandbox::User=root -qq download resolvconf openresolv)
  mv "$work/base.new" "$base"
fi
cp -a --reflink=auto "$base" "$machine"
cp "$package" "$machine/root/tidegate.deb"
cp "$here"/{common,inside,beside,names}.sh "$machine/root/"
touch "$machine/root/said"
: >"$machine/etc/machine-id"
cat >"$machine/etc/systemd/system/package-test.service" <<'END'
[Service]
ExecStart=/bin/sh -c 'cd /root; { ./inside.sh tidegate.deb && ./beside.sh tidegate.deb && ./names.sh; } >said 2>&1; echo $? >/root/result; systemctl poweroff'
END
ln -s ../package-test.service "$machine/etc/systemd/system/multi-user.target.wants/"

# /proc/sys/net must be writable: the daemon switches the kernel's forwarding off there.
SYSTEMD_NSPAWN_API_VFS_WRITABLE=network SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 \
  timeout 600 systemd-nspawn --quiet --boot --directory="$machine" --machine="$name" --private-network \
  --capability=CAP_NET_ADMIN,CAP_NET_RAW,CAP_IPC_LOCK,CAP_BPF --system-call-filter=bpf \
  --register=no --keep-unit --link-journal=no --resolv-conf=off --console=pipe </dev/null >"$work/boot.log" 2>&1 &
pid=$!
tail -n +1 -f --pid="$pid" "$machine/root/said"
wait "$pid" || true
[ "$(cat "$machine/root/result" 2>/dev/null)" = 0 ] || { tail -n 20 "$work/boot.log" >&2; echo "the package's test failed" >&2; exit 1; }
