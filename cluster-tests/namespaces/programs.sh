# shellcheck shell=bash
# The pair of plain.sh, with the servers that `make setup` has unpacked.
# shellcheck source=cluster-tests/namespaces/plain.sh
. "${here:?}/plain.sh"
tools=$(readlink -f "$here/../../target/tools/services/root")
libraries=$tools/usr/lib/$(uname -m)-linux-gnu

start() { # MACHINE PROGRAM ARGUMENT...
  spawn "$1" "$2-$1" env LD_LIBRARY_PATH="$libraries" KEA_{PIDFILE,LOCKFILE,DHCP_DATA}_DIR="$dir/$1" \
    KEA_HOOKS_PATH="$libraries/kea/hooks" KEA_LFC_EXECUTABLE="$tools/usr/sbin/kea-lfc" "$tools/usr/sbin/$2" "${@:3}"
}

start_unbound() { # MACHINE, with the configuration on stdin
  {
    cat
    printf '%s\n' 'username: ""' 'chroot: ""' 'directory: ""' 'pidfile: ""' 'use-syslog: no' \
      'forward-zone:' 'name: .' 'forward-addr: 198.51.100.1'
  } >"$dir/$1/unbound.conf"
  start "$1" unbound -d -c "$dir/$1/unbound.conf"
}
