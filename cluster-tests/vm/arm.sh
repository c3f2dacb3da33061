#!/usr/bin/env bash
# Cross-builds Tidegate for 64-bit ARM, and tests it under emulation. `make arm-test` runs it.
#
#   ARM_SYSROOT  A Rust sysroot with the target's standard library, for a machine on which rustup cannot add one.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=aarch64-unknown-linux-gnu
guest=$PWD/target/vm-arm64/root
links=$PWD/target/arm/libraries
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -E env "PATH=$PATH")

[ -n "${ARM_SYSROOT:-}" ] || rustup target add $target
# Link against the guest's libraries, which spares this machine a second architecture.
mkdir -p "$links"
"${as_root[@]}" cluster-tests/vm/run.sh arm64
for library in elf z; do ln -sf "$guest/usr/lib/aarch64-linux-gnu/lib$library.so.1" "$links/lib$library.so"; done
# The build script of libbpf knows only CC.
export CC=aarch64-linux-gnu-gcc HOST_CC=gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=$CC
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L $guest"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-L $links -C link-arg=-Wl,--allow-shlib-undefined${ARM_SYSROOT:+ --sysroot $ARM_SYSROOT}"

# Both commands select the same packages, so that they share their dependencies.
selection=(--locked --target "$target" --target-dir target/arm --package=tidegate{,-dataplane,-sync,-sync-net,-xdp})
cargo build "${selection[@]}" --bin tidegate
failed=0
cargo test "${selection[@]}" --lib --no-fail-fast -- --quiet \
  packet:: fastpath:: fragment:: nat64 worker:: area:: snapshot store::tests::behaviour:: saved_sessions:: || failed=1

export TIDEGATE_BIN=$PWD/target/arm/$target/debug/tidegate VM_NICS='' VM_LIMIT_S=1800
for kernel_and_page_bytes in arm64:4096 arm64-16k:16384; do
  echo "=== ${kernel_and_page_bytes%:*}"
  VM_FILE=$PWD/cluster-tests/tests/data/0.10.0 "${as_root[@]}" cluster-tests/vm/run.sh "${kernel_and_page_bytes%:*}" \
    cluster-tests/vm/arm-guest.sh "${kernel_and_page_bytes#*:}" || failed=1
done
if ((failed)); then echo "a test failed" >&2; else echo "all tests passed"; fi
exit $failed
