#!/usr/bin/env bash
# Usage: check-machine.sh MEGABYTES. Checks that this machine can run a lab, and has room for that much build output.
# `make demo` and `make test` run it before they compile. A check that cannot tell, for example because its program is
# not installed yet, passes.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
export LC_ALL=C PATH=$PATH:/usr/sbin:/sbin
needed_mb=$1
problems=()

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo env LC_ALL=C "PATH=$PATH" "$@"; fi
}

# check PROBLEM COMMAND...: runs the command as root, and records the problem if the kernel refuses it. Returns false
# if the command fails for any reason.
check() {
    local problem=$1 output
    shift
    output=$(as_root "$@" 2>&1) && return
    if grep -qE 'not permitted|Permission denied|not supported|not implemented|Unknown device type|No space' <<<"$output"; then
        problems+=("$problem ($(head -n 1 <<<"$output"))")
    fi
    return 1
}

# Perl is the only interpreter that every Debian system has. The program loads an XDP program that passes every packet.
# shellcheck disable=SC2016
LOAD_XDP_PROGRAM='
    my $instructions = pack("CCsl CCsl", 0xb7, 0, 0, 2, 0x95, 0, 0, 0);
    my $attributes = pack("LLpp x96", 6, 2, $instructions, "GPL");
    syscall($ARGV[0] + 0, 5, $attributes, length $attributes) >= 0 or die "$!\n"'
# shellcheck disable=SC2016
OPEN_XDP_SOCKET='socket(my $socket, 44, 3, 0) or die "$!\n"'

check_kernel() {
    # Each probe runs in a namespace that ends with it, so nothing is left behind.
    check "network namespaces: the kernel or the container does not allow them" unshare --net --mount true &&
        check "veth: the kernel has no such interface type" unshare --net ip link add tg-a type veth peer name tg-b
    local bpf_syscall=
    case $(uname -m) in
    x86_64) bpf_syscall=321 ;;
    aarch64 | riscv64) bpf_syscall=280 ;;
    esac
    [ -z "$bpf_syscall" ] ||
        check "BPF: the kernel or the container does not load XDP programs" perl -e "$LOAD_XDP_PROGRAM" "$bpf_syscall"
    check "AF_XDP: the kernel or the container does not provide these sockets" perl -e "$OPEN_XDP_SOCKET"
}

check_disk() {
    local directory=. free_mb built_mb
    [ ! -d target ] || directory=target/
    free_mb=$(df -Pm "$directory" 2>/dev/null | awk 'NR == 2 { print $4 }')
    [[ $free_mb =~ ^[0-9]+$ ]] && ((free_mb < needed_mb)) || return 0
    built_mb=$(du -sm target/debug 2>/dev/null | cut -f 1)
    ((free_mb + ${built_mb:-0} >= needed_mb)) ||
        problems+=("disk space: the build needs $((needed_mb - ${built_mb:-0})) MB in $PWD/target, but $free_mb MB are free")
}

if as_root true 2>/dev/null; then
    check_kernel
else
    problems+=("privileges: run this command as root, or as a user who may use sudo")
fi
check_disk
[ ${#problems[@]} = 0 ] && exit
{
    echo "This machine lacks what the lab needs to send real traffic:"
    printf '  - %s\n' "${problems[@]}"
    echo "Without privileges or these kernel features, you can still run \`make check\` (unit tests) and \`make sim\` (simulations)."
} >&2
exit 1
