# Sourced by run.sh. Downloads and builds what an emulated machine needs, once, and keeps it in $cache. The
# machine's Debian architecture is $architecture.

say() { echo "vm: $*" >&2; }

# The backports suites are not in apt's sources by default, so this script keeps package lists of its own.
apt=(-o Dir::Etc::sourcelist="$cache/sources.list" -o Dir::Etc::sourceparts=/dev/null -o APT::Sandbox::User=root
  -o Dir::State::lists="$cache/lists" -o Dir::Cache="$cache/archives" -o Acquire::Languages=none)
# These options select the guest's packages, and ignore those that are installed here.
for_guest=(-o APT::Architecture="$architecture" -o APT::Architectures="$architecture" -o Dir::State::status=/dev/null)

# SUITE...: fetches the package lists of these suites alone, from the mirror that this machine uses. Sets $mirror.
use_suites() {
  local suite
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' |
    awk '/debian/ && !/security/ && !found++')
  [ -n "$mirror" ] || { say "apt has no Debian mirror in its sources"; exit 2; }
  mkdir -p "$cache"/{lists,archives/archives}/partial
  for suite in "$@"; do
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
  done >"$cache/sources.list"
  apt-get "${apt[@]}" -o APT::Architectures="amd64,$architecture" -qq update
}

# PACKAGE: installs the package of $qemu, unless the installed one emulates igb. Debian 12's own QEMU has neither igb nor
# a second serial port on ARM, so it takes the backport.
prepare_qemu() {
  [[ $($qemu -device help 2>/dev/null) != *'"igb"'* ]] || return 0
  if ! grep -q '^VERSION_CODENAME=bookworm$' /etc/os-release; then
    "$(dirname "${BASH_SOURCE[0]}")/../setup-packages.sh" "$1"
    return
  fi
  say "installing QEMU from bookworm-backports"
  use_suites bookworm bookworm-backports
  "$(dirname "${BASH_SOURCE[0]}")/../apt-get.sh" "${apt[@]}" -y -qq install --no-install-recommends \
    -t bookworm-backports "$1"
}

# Builds the root file system, $cache/root.img. It has this machine's Debian release, so that it runs this machine's binaries.
prepare_root_amd64() {
  local suite packages=iproute2,iputils-ping,ethtool,iperf3,tcpdump,procps,kmod,python3
  packages+=,nftables,ppp,pppoe,charon-systemd,strongswan-swanctl,libstrongswan-standard-plugins
  [ "$(cat "$cache/root.packages" 2>/dev/null)" != $packages ] || return 0
  say "building the Debian root file system"
  suite=$(. /etc/os-release && echo "$VERSION_CODENAME")
  use_suites "$suite"
  rm -rf "$cache/root"
  debootstrap --variant=minbase --include=$packages \
    "$suite" "$cache/root" "$mirror" >"$cache/debootstrap.log" 2>&1 || { tail -5 "$cache/debootstrap.log" >&2; exit 1; }
  mkdir -p "$cache/root/payload" "$cache/root/lib/modules"
  rm -rf "$cache"/root/var/{cache/apt,lib/apt/lists}/*
  mkfs.ext4 -q -F -d "$cache/root" "$cache/root.img.new" 1G >/dev/null
  mv "$cache/root.img.new" "$cache/root.img"
  echo $packages >"$cache/root.packages"
  rm -rf "$cache/root"
}

# Builds $cache/root.img from Debian 13, and keeps its tree in $cache/root. The packages are only unpacked, because their
# scripts cannot run on this machine.
prepare_root_arm64() {
  local package root=$cache/root packages=(base-files base-passwd bash dash coreutils grep sed mawk mount util-linux hostname
    libc-bin iproute2 iputils-ping ethtool iperf3 procps kmod python3 nftables libelf1t64 zlib1g)
  [ "$(cat "$cache/root.packages" 2>/dev/null)" != "${packages[*]}" ] || return 0
  say "building the Debian root file system"
  use_suites trixie
  rm -rf "$root" "$cache"/archives/archives/*.deb
  apt-get "${apt[@]}" "${for_guest[@]}" -y -qq install --download-only --no-install-recommends "${packages[@]}"
  for package in "$cache"/archives/archives/*.deb; do dpkg -x "$package" "$root"; done
  ln -s mawk "$root/usr/bin/awk"
  for file in passwd group; do cp "$root/usr/share/base-passwd/$file.master" "$root/etc/$file"; done
  mkdir -p "$root/payload" "$root/lib/modules"
  mkfs.ext4 -q -F -d "$root" "$cache/root.img" 1G >/dev/null
  echo "${packages[*]}" >"$cache/root.packages"
}

# KERNEL: builds $cache/KERNEL with the kernel image, its modules as a disk, and an initramfs tree that can mount disks.
prepare_kernel() {
  local kernel=$cache/$1 flavour=amd64 suite image parts version
  [ ! -e "$kernel/ready" ] || return 0
  case $1 in
    stock) suite=bookworm ;;
    backports) suite=bookworm-backports ;;
    trixie) suite=trixie ;;
    latest) suite=trixie-backports ;;
    arm64 | arm64-16k) suite=trixie flavour=$1 ;;
    *) say "there is no kernel $1: use stock, backports, trixie, latest, arm64 or arm64-16k"; exit 2 ;;
  esac
  rm -rf "$kernel"
  mkdir -p "$kernel"/{tree,first/{bin,modules,root,proc,dev},lib/modules}
  use_suites bookworm
  (cd "$kernel" && apt-get "${apt[@]}" "${for_guest[@]}" -qq download busybox-static)
  dpkg --fsys-tarfile "$kernel"/busybox-static_*.deb | tar -xO ./bin/busybox >"$kernel/first/bin/busybox"
  chmod 755 "$kernel/first/bin/busybox"

  use_suites "$suite"
  local suite_only=("${apt[@]}" "${for_guest[@]}")
  image=$(apt-cache "${suite_only[@]}" depends "linux-image-$flavour" | awk '/Depends: linux-image-/ && !found++ { print $2 }')
  # Since trixie-backports, the image package only depends on packages with the binary and the modules.
  mapfile -t parts < <(apt-cache "${suite_only[@]}" depends "$image" | awk '/Depends: linux-(binary|modules)-/ { print $2 }')
  say "fetching $image"
  (cd "$kernel" && apt-get "${suite_only[@]}" -qq download "$image" "${parts[@]}")
  for package in "$kernel"/linux-*.deb; do dpkg -x "$package" "$kernel/tree"; done
  version=${image#linux-image-}
  mv "$(find "$kernel/tree" -type f -name 'vmlinuz*' -print -quit)" "$kernel/vmlinuz"
  mv "$(find "$kernel/tree" -type d -path "*/modules/$version" -print -quit)" "$kernel/lib/modules/"
  depmod -b "$kernel" "$version"
  for module in virtio_pci virtio_blk crc32c_generic ext4; do
    # Not every kernel has every one of these modules.
    modprobe -q -d "$kernel" -S "$version" --show-depends "$module" || true
  done | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r file; do
    plain=$(basename "${file%.xz}")
    case $file in *.xz) xz -dc "$file" ;; *) cat "$file" ;; esac >"$kernel/first/modules/$plain"
    echo "$plain"
  done >"$kernel/first/modules/order"
  mkfs.ext4 -q -F -O ^has_journal -d "$kernel/lib/modules" "$kernel/modules.img" 700M >/dev/null
  rm -rf "$kernel"/{tree,lib,*.deb}
  touch "$kernel/ready"
}

# KERNEL: prints `kvm` if KVM can run that kernel, and `tcg` otherwise. In some virtual machines /dev/kvm exists and opens,
# but no guest starts. The probe has no root file system, so a kernel that works panics at once.
find_accelerator() {
  local console=
  if [ -w /dev/kvm ] && [ "$architecture" = amd64 ]; then
    console=$(timeout -k 2 10 qemu-system-x86_64 -accel kvm -cpu host -m 512 -nodefaults -display none -no-reboot \
      -serial stdio -kernel "$cache/$1/vmlinuz" -append "console=ttyS0 panic=-1 quiet" </dev/null 2>&1) || true
  fi
  if [[ $console = *"Unable to mount root"* ]]; then echo kvm; else echo tcg; fi
}
