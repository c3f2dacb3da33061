#!/usr/bin/env bash
# Installs and tests a package in a fresh Debian container with systemd: test.sh PACKAGE [SUITE]. The script needs root,
# debootstrap and systemd-nspawn. The container has a private network and is deleted afterwards. Only the base system is
# cached, in target/package-test.
set -euo pipefail
package=$(readlink -f "$1")
suite=${2:-bookworm}
here=$(dirname "$(readlink -f "$0")")
work=${TIDEGATE_PACKAGE_TEST:-$here/../../target/package-test}/$suite
name=tg-package-$$
# Install the package's dependencies, the traffic tools, and the programs that a node must coexist with.
case $suite in
  bookworm) packages=libelf1 ;;
  trixie) packages=libelf1t64 ;;
  *) echo "there is no test for the suite $suite: use bookworm or trixie" >&2; exit 2 ;;
esac
packages+=,systemd,iproute2,iputils-ping,netcat-openbsd,zlib1g,nftables
packages+=,dbus,libpam-systemd,openssl,rsyslog-gnutls,firewalld,netbase,dnsmasq-base,systemd-resolved,procps,busybox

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

# The name includes a checksum of the package list, so that a changed list rebuilds the base system.
base=$work/base-$(cksum <<<"$packages" | cut -d " " -f 1)
if [ ! -d "$base" ]; then
  echo "building a Debian $suite base system in $base"
  rm -rf "$work"/base*
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -v security | head -n 1)
  debootstrap --variant=minbase --include="$packages" "$suite" "$work/base.new" $mirror >"$work/debootstrap.log" \
    || { tail -n 20 "$work/debootstrap.log" >&2; exit 1; }
  # The tests start each service when they need it. resolvconf and openresolv conflict, so they are only downloaded
  # here.
  chroot "$work/base.new" systemctl --quiet disable rsyslog firewalld systemd-resolved
  (cd "$work/base.new/root" && apt-get -o APT::Sandbox::User=root -qq download resolvconf openresolv)
  mv "$work/base.new" "$base"
fi

# Creates a fresh container that runs a command in each boot, and then powers off.
create() { # COMMAND
  rm -rf "$machine"
  cp -a --reflink=auto "$base" "$machine"
  cp "$package" "$machine/root/tidegate.deb"
  cp "$here"/*.sh "$here/../namespaces/tc-programs.sh" "$machine/root/"
  : >"$machine/etc/machine-id"
  cat >"$machine/etc/systemd/system/package-test.service" <<END
[Service]
ExecStart=/bin/sh -c 'cd /root; { $1; } >said 2>&1; echo \$? >/root/result; systemctl poweroff'
END
  ln -s ../package-test.service "$machine/etc/systemd/system/multi-user.target.wants/"
}

boot() {
  rm -rf "$machine/root/result" "/run/systemd/nspawn/propagate/$name"
  : >"$machine/root/said"
  # /proc/sys/net must be writable: the daemon switches the kernel's forwarding off there.
  SYSTEMD_NSPAWN_API_VFS_WRITABLE=network SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 \
    timeout 600 systemd-nspawn --quiet --boot --directory="$machine" --machine="$name" --private-network \
    --capability=CAP_NET_ADMIN,CAP_NET_RAW,CAP_IPC_LOCK,CAP_BPF --system-call-filter=bpf \
    --register=no --keep-unit --link-journal=no --resolv-conf=off --console=pipe </dev/null >"$work/boot.log" 2>&1 &
  pid=$!
  tail -n +1 -f --pid="$pid" "$machine/root/said"
  wait "$pid" || true
  pid=
  [ "$(cat "$machine/root/result" 2>/dev/null)" = 0 ] || { tail -n 20 "$work/boot.log" >&2; echo "the package's test failed" >&2; exit 1; }
}

create './inside.sh tidegate.deb && ./coexistence.sh tidegate.deb && ./names.sh'
boot
create './tunnel.sh tidegate.deb'
boot
create './namespace.sh tidegate.deb'
boot
create './boot.sh tidegate.deb'
for _ in 1 2 3; do boot; done
