#!/usr/bin/env bash
# Usage: setup-packages.sh PACKAGE... Installs the Debian packages that are missing. On a system without apt, checks for
# their programs and libraries instead.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin

# Prints the program or library that shows whether another distribution has the equivalent of a package.
provided_by() {
    case $1 in
    libbpf-dev | libelf-dev) echo "${1%-dev}.pc" ;;
    zlib1g-dev) echo zlib.pc ;;
    dnsmasq-base) echo dnsmasq ;;
    dpkg-dev) echo dpkg-shlibdeps ;;
    e2fsprogs) echo mkfs.ext4 ;;
    etcd-server) echo etcd ;;
    iproute2) echo ip ;;
    iputils-ping) echo ping ;;
    libfaketime) echo faketime ;;
    llvm) echo clang ;;
    nftables) echo nft ;;
    openvswitch-switch) echo ovs-vswitchd ;;
    procps) echo sysctl ;;
    protobuf-compiler) echo protoc ;;
    python3-venv) echo python3 ;;
    systemd-container) echo systemd-nspawn ;;
    wireguard-tools) echo wg ;;
    xz-utils) echo xz ;;
    zbar-tools) echo zbarimg ;;
    *) echo "$1" ;;
    esac
}

exists() {
    case $1 in
    *.pc) pkg-config --exists "${1%.pc}" 2>/dev/null ;;
    *) command -v "$1" >/dev/null ;;
    esac
}

missing=()
if ! command -v apt-get >/dev/null || ! command -v dpkg-query >/dev/null; then
    mapfile -t needed < <(for package; do provided_by "$package"; done | sort -u)
    echo "this system has no apt, so nothing is installed; these programs and libraries are needed: ${needed[*]}"
    for name in "${needed[@]}"; do
        exists "$name" || missing+=("$name")
    done
    [ ${#missing[@]} = 0 ] && exit
    echo "missing: ${missing[*]}; install them with your package manager, then run make again" >&2
    exit 1
fi

for package; do
    [ "$(dpkg-query -W -f='${Status}' "$package" 2>/dev/null)" = "install ok installed" ] || missing+=("$package")
done
[ ${#missing[@]} = 0 ] && exit
if [ "$(id -u)" != 0 ] && ! sudo true 2>/dev/null; then
    echo "packages are missing, and this user may not use sudo; as root, run: apt install ${missing[*]}" >&2
    exit 1
fi
echo "installing: ${missing[*]}"
apt_get=$(dirname "$0")/apt-get.sh
"$apt_get" update -qq
"$apt_get" install -y -qq --no-install-recommends "${missing[@]}"
