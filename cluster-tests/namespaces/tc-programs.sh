#!/bin/sh
# INTERFACE: prints Tidegate's ingress filter and the IDs of all tcx programs there. Fails if there is neither.
# Debian 12's `tc` and `bpftool` cannot list tcx programs, so this script calls BPF_PROG_QUERY itself.
{
  tc filter show dev "$1" ingress | grep tidegate_
  perl -e '
    my ($ifindex, $machine) = @ARGV;
    my ($bpf, $prog_query, $tcx_ingress, $ids) = ($machine eq "x86_64" ? 321 : 280, 16, 46, pack("x256"));
    my $request = pack("L L x8 P L x36", $ifindex, $tcx_ingress, $ids, 64);
    syscall($bpf, $prog_query, $request, length $request);
    print "tcx $_\n" for grep { $_ } unpack("L*", $ids);
  ' "$(ip -o link show dev "$1" | cut -d : -f 1)" "$(uname -m)"
} | grep .
