# shellcheck shell=bash
# The pair of site.sh without a service namespace, for the recipes of one manual page. Set `here` and `page` first.
# shellcheck source=cluster-tests/namespaces/site.sh
. "${here:?}/site.sh"
export examples=$dir example=plain is_vpn=true
mkdir "$dir/plain"
touch "$dir/plain/ports.toml"
start_units() { :; }

recipe() { # HEADING
  awk -v heading="^#+ $1\$" '$0 ~ heading { found = 1 } found && /^ *```/ { fences++; next } fences == 1' \
    "$here/../../docs/operating/${page:?}"
}

# Writes a policy with NAT that permits whatever the tables on stdin do not deny.
write_policy() {
  cat >"$dir/plain/policy.toml" <<END
zone = [{ name = "inside", services = ["any"] }, { name = "outside", services = ["any"] }]
group = [{ id = 1, addresses = { inside = "10.1.0.1", outside = "203.0.113.1" } }]
source_nat = [{ name = "internet", to = "outside", address = "group" }]
$(cat)
$(rule permit any)
END
}
rule() { # ACTION DESTINATION
  printf '[[rule]]\nname = "to-%s"\ndestination = "%s"\naction = "%s"\n' "$2" "$2" "$1"
  printf '%s = "any"\n' from to source application
}
not() { ! "$@"; }
connects() { on host timeout 2 bash -c ": <>/dev/tcp/$1/443"; }
