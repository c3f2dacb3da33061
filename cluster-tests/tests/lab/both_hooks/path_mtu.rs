//! Tests path MTU discovery and MSS clamping between two hosts whose own links are wide:
//!
//! ```text
//! near -- client -- (outside) node (inside) -- server -- transit -- far
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::{Netns, run_in};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::tcp::reload_policy;
use crate::common::{TestLab, parse_ip, start_lab, wait_until};

const NARROW_MTU: u32 = 1400;
const FAR_ADDRESSES: [&str; 2] = ["10.83.0.2", "fd83::2"];
const NAT: &str = "[[source_nat]]\nname = 'v4'\nfrom = 'outside'\nto = 'inside'\naddress = 'interface'\n\
                   [[static_nat]]\nname = 'v6'\nzone = 'inside'\noutside = 'fd84::/48'\ninside = 'fd82::/48'\n";

/// A place at which the path can be narrow.
struct Bottleneck {
    name: &'static str,
    /// Shell commands that set the MTU to `$mtu`, each with the name of its machine.
    commands: &'static [(&'static str, &'static str)],
    /// True if the node knows the MTU, so that it can clamp the MSS.
    is_on_node: bool,
    affects_ipv4: bool,
}

const BOTTLENECKS: [Bottleneck; 5] = [
    Bottleneck {
        name: "the link on the near side",
        commands: &[("client", "ip link set eth0 mtu $mtu"), ("node", "ip link set outside mtu $mtu")],
        is_on_node: true,
        affects_ipv4: true,
    },
    Bottleneck {
        name: "the link on the far side",
        commands: &[("server", "ip link set eth0 mtu $mtu"), ("node", "ip link set inside mtu $mtu")],
        is_on_node: true,
        affects_ipv4: true,
    },
    Bottleneck {
        name: "the route back",
        commands: &[
            ("node", "ip route replace 10.82.0.0/24 via 10.81.1.10 mtu $mtu"),
            ("node", "ip route replace fd82::/64 via fd81:1::10 mtu lock $mtu"),
        ],
        is_on_node: true,
        affects_ipv4: true,
    },
    Bottleneck {
        name: "the IPv6 MTU",
        commands: &[("node", "sysctl -w net.ipv6.conf.inside.mtu=$mtu")],
        is_on_node: true,
        affects_ipv4: false,
    },
    Bottleneck {
        name: "a router with a link-local IPv4 address",
        commands: &[
            ("transit", "ip route replace 10.83.0.0/24 dev next mtu $mtu"),
            ("transit", "ip route replace fd83::/64 dev next metric 1 mtu lock $mtu"),
        ],
        is_on_node: false,
        affects_ipv4: true,
    },
];

fn shell(netns: &Netns, script: &str) -> String {
    let output = run_in(Some(netns), "sh", &["-ec", script]).unwrap();
    assert!(output.success, "{script}: {output:?}");
    output.stdout
}

/// Adds a machine behind `router`. The router gets address 1 of both networks, and the machine address 2.
fn attach(lab: &TestLab, router: &Netns, name: &str, [v4, v6]: [&str; 2]) -> Netns {
    let machine = Netns::new(format!("{}.{name}", lab.client().name()));
    machine.create().unwrap();
    shell(&machine, "sysctl -w net.ipv6.conf.default.accept_dad=0; ip link set lo up");
    shell(
        router,
        "sysctl -w net.ipv6.conf.default.accept_dad=0 net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1",
    );
    router.ip(&format!("link add next up type veth peer name eth0 netns {}", machine.name())).unwrap();
    shell(router, &format!("ip address add {v4}1/24 dev next; ip address add {v6}1/64 dev next nodad"));
    shell(&machine, &format!("ip address add {v4}2/24 dev eth0; ip address add {v6}2/64 dev eth0 nodad"));
    shell(
        &machine,
        &format!("ip link set eth0 up; ip route add default via {v4}1; ip route add default via {v6}1"),
    );
    machine
}

struct Site {
    near: Netns,
    transit: Netns,
    far: Netns,
    last_port: u16,
    lab: TestLab,
}

impl Site {
    fn start() -> Site {
        let lab = start_lab("pathmtu", |_| ());
        let near = attach(&lab, &lab.client(), "near", ["10.82.0.", "fd82::"]);
        let transit = attach(&lab, &lab.server(), "transit", ["169.254.77.", "fd85::"]);
        let far = attach(&lab, &transit, "far", ["10.83.0.", "fd83::"]);
        shell(
            &lab.server(),
            "ip route add 10.83.0.0/24 via 169.254.77.2; ip route add fd83::/64 via fd85::2",
        );
        shell(&lab.node(), "ip route add 10.82.0.0/24 via 10.81.1.10; ip route add fd82::/64 via fd81:1::10");
        shell(&lab.node(), "ip route add 10.83.0.0/24 via 10.81.2.10; ip route add fd83::/64 via fd81:2::10");
        Site { near, transit, far, last_port: 7000, lab }
    }

    fn set_mtu(&self, bottleneck: &Bottleneck, mtu: u32) {
        for (machine, command) in bottleneck.commands {
            let netns = match *machine {
                "client" => self.lab.client(),
                "node" => self.lab.node(),
                "server" => self.lab.server(),
                _ => self.transit.clone(),
            };
            shell(&netns, &format!("mtu={mtu}; {command}"));
        }
    }

    /// Sends 100 kB there and back between hosts that know no path MTU yet. Returns the smaller of the segment sizes
    /// with which they finish, or `None` if the transfer hangs.
    fn transfer(&mut self, address: &str) -> Option<u32> {
        for host in [&self.near, &self.far] {
            shell(host, "ip route flush cache; ip -6 route flush cache");
        }
        self.last_port += 1;
        let server = SocketAddr::new(parse_ip(address), self.last_port);
        let _echo = TcpEcho::start(&self.far, server).unwrap();
        let mut stream = connect(&self.near, server, Duration::from_secs(3)).ok()?;
        (0..4).try_for_each(|_| check_echo(&mut stream, &[0x42; 25_000], Duration::from_secs(3))).ok()?;
        let list = format!("ss -Htin state established sport = {0} or dport = {0}", self.last_port);
        let sockets = shell(&self.near, &list) + &shell(&self.far, &list);
        sockets.split_whitespace().filter_map(|word| word.strip_prefix("mss:")?.parse().ok()).min()
    }
}

/// Fails if "too big" is not sent, forwarded or translated, if `all_tcp = "mtu"` misses a direction or a kind of MTU,
/// or if either makes segments smaller than necessary.
#[lab_test]
fn transfers_finish_wherever_the_path_is_narrow() {
    let mut site = Site::start();
    for is_clamped in [false, true] {
        if is_clamped {
            let ignore_errors = "nft 'add table inet t; add chain inet t c { type filter hook input priority 0; }; \
                 add rule inet t c icmp type destination-unreachable drop; add rule inet t c icmpv6 type packet-too-big drop'";
            shell(&site.near, ignore_errors);
            shell(&site.far, ignore_errors);
        }
        for bottleneck in BOTTLENECKS.iter().filter(|it| it.is_on_node || !is_clamped) {
            site.set_mtu(bottleneck, NARROW_MTU);
            for nat in ["", NAT] {
                let clamp = if is_clamped { "[mss]\nall_tcp = 'mtu'\n" } else { "" };
                reload_policy(&site.lab, DEFAULT_POLICY, &format!("{nat}{clamp}"));
                // The headers are those of IP, TCP and the timestamp option.
                let expected_mss =
                    [if bottleneck.affects_ipv4 { NARROW_MTU } else { 1500 } - 52, NARROW_MTU - 72];
                for (address, mss) in FAR_ADDRESSES.into_iter().zip(expected_mss) {
                    // The node learns of a change within a second.
                    let case =
                        format!("{}, to {address}, NAT {}, clamp {is_clamped}", bottleneck.name, nat == NAT);
                    wait_until(&format!("a transfer with an MSS of {mss}: {case}"), || {
                        site.transfer(address) == Some(mss)
                    });
                }
            }
            site.set_mtu(bottleneck, 1500);
            for (address, mss) in FAR_ADDRESSES.into_iter().zip([1448, 1428]) {
                wait_until(&format!("{} is wide again", bottleneck.name), || {
                    site.transfer(address) == Some(mss)
                });
            }
        }
    }
}
