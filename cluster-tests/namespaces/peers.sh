# The stock peer of each example. Each function sets `remote` to an address that the inside host can then reach.

start_dhcp_peer() {
  remote=198.51.100.7
  echo 02:00:5e:10:00:05,203.0.113.100 >"$dir/hosts"
  spawn net peer dnsmasq --no-daemon --conf-file=/dev/null --port=0 --no-ping --dhcp-authoritative \
    --dhcp-range=203.0.113.0,static --dhcp-hostsfile="$dir/hosts" --dhcp-leasefile="$dir/leases"
  dhcp_server=$!
  for node in fw1 fw2; do
    cp "$examples/shaping/shape.sh" "$dir/$node/dhcp/"
    sed -i 's|^command = \[|&"./shape.sh", "10000", |' "$dir/$node/dhcp/namespace.toml"
  done
  # `check_dhcp` pauses the server during fw1's renewals, which can take over a second on a busy machine.
  sed -i 's/"-T", "1"/"-T", "3"/' "$dir/fw1/dhcp/namespace.toml"
}

# Like most providers, the server ends the subscriber's old session when a new one starts.
start_pppoe_peer() {
  remote=198.51.100.7
  modprobe pppoe
  cat >"$dir/new-session" <<END
#!/bin/sh
old=\$(cat $dir/session); echo \$PPPD_PID >$dir/session; kill -9 \$old
END
  chmod +x "$dir/new-session"
  printf 'noauth\nip-up-script %s\n' "$dir/new-session" >"$dir/options"
  for _ in {1..32}; do echo 192.0.2.100; done >"$dir/pool"
  spawn net peer pppoe-server -F -I eth0 -L 192.0.2.1 -p "$dir/pool" -O "$dir/options"
}

start_openvpn_peer() {
  remote=10.8.0.10
  certify() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$dir/$1.key" -out "$dir/$1.crt" "${@:2}" 2>/dev/null
  }
  certify ca
  for name in server laptop; do certify $name -CA "$dir/ca.crt" -CAkey "$dir/ca.key"; done
  mkdir "$dir/clients"
  echo "ifconfig-push $remote 255.255.255.0" >"$dir/clients/laptop"
  for node in fw1 fw2; do cp -r "$dir"/{ca.crt,server.*,clients} "$dir/$node/openvpn/"; done
  spawn net peer openvpn --cd "$dir" --client --dev tun --nobind --persist-tun --remote 203.0.113.1 --ca ca.crt \
    --cert laptop.crt --key laptop.key
}

start_ipsec_peer() {
  remote=10.9.0.1
  mkdir "$dir/net/ipsec"
  sed -e '/remote_addrs\|_action\|unique/d; s/office\.ex/@/; s/branch\.ex/office.ex/; s/@/branch.ex/' \
    -e 's/local_ts/@/; s/remote_ts/local_ts/; s/@/remote_ts/' "$examples/ipsec/swanctl.conf" >"$dir/net/ipsec/swanctl.conf"
  for machine in fw1 fw2 net; do
    printf 'secrets {\n ike-branch {\n secret = only-for-this-test\n }\n}\n' >>"$dir/$machine/ipsec/swanctl.conf"
    # The three instances share one file system.
    cat >"$dir/$machine/strongswan.conf" <<END
include /etc/strongswan.conf
charon-systemd {
  plugins { vici { socket = unix://$dir/$machine/vici } }
  filelog { stderr { default = 1 } }
}
swanctl { socket = unix://$dir/$machine/vici }
END
  done
  spawn net peer env STRONGSWAN_CONF="$dir/net/strongswan.conf" SWANCTL_DIR="$dir/net/ipsec" "$examples/ipsec/start.sh"
}
