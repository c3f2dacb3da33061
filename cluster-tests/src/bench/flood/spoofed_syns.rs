//! SYNs from random forged sources flood a server without SYN cookies. The result is the highest SYN rate at
//! which real clients are still served.
//!
//! Tidegate has a `syn_flood` limit, and the baseline is nftables `synproxy`. Both answer every forged SYN,
//! and the client's sink drops those replies.
//!
//! If the trial at full speed succeeds, the result is only a lower bound, and the report says so.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use super::clients::{connection_count, count_successful_connections, start_echo_server};
use super::rate_search::{SearchResult, Trial, search_max_rate};
use super::{NAME, reload_policy, round_count};
use crate::LabError;
use crate::bench::frames::{BenchFlows, FORGED_SOURCE_PREFIX, interface_mac};
use crate::bench::generator::FrameGenerator;
use crate::bench::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use crate::bench::testbed::{
    CLIENT_PREFIX, ForwarderKind, GENERATOR_CPU, Testbed, add_nft_rules, format_mac,
};
use crate::bench::{BenchScale, measure_alternating};
use crate::lab::{DEFAULT_POLICY, Lab};
use crate::sys::{Netns, StopFlag, pin_to_cpu};
use crate::traffic::{TcpEcho, snmp_value};

const BASELINE_NAME: &str = "synproxy";
/// The minimum ratio of the SYN rate that Tidegate withstands to that of `synproxy`.
const MIN_RATE_RATIO: f64 = 2.0;
/// A trial passes if at most this share of the real connections fail.
const MAX_FAILURE_PERCENT: usize = 5;
/// The number of bisection steps in a full run.
const BISECTION_STEPS: u32 = 6;
const SESSION_CAPACITY: u32 = 50_000;
/// Supplies the server's address and port, and the first address for real clients.
const FLOWS: BenchFlows = BenchFlows::through_lab(1);
/// How long the flood runs before the first real client connects.
const WARM_UP_TIME: Duration = Duration::from_millis(200);
/// The number of SYNs between two updates of the count from which the achieved rate is computed.
const SYNS_PER_SEND: u32 = 256;

const SYN_FLOOD_LIMIT_TOML: &str = "\n[[limit]]\nname = \"public\"\nsyn_flood = 500\n";
/// The server's limit on unfinished handshakes. It is well above `syn_flood`, because the server remembers a
/// handshake for longer than the firewall does.
const SERVER_SYN_BACKLOG: &str = "4096";

/// Runs `synproxy` before the default rules, which drop the invalid packets that it does not accept.
const NFT_SYNPROXY_RULES: &str = r#"
table ip syn_flood {
  chain prerouting {
    type filter hook prerouting priority raw;
    iifname "outside" tcp flags & (fin | syn | rst | ack) == syn notrack
  }
  chain forward {
    type filter hook forward priority filter - 1;
    iifname "outside" meta l4proto tcp ct state invalid,untracked synproxy mss 1460 wscale 7 timestamp sack-perm
  }
}
"#;

/// Compares Tidegate with `synproxy`.
pub(super) fn run(
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<BenchRow, LabError> {
    progress(&format!("{NAME}: spoofed SYN flood"));
    let mut servers: [ProtectedServer; 2] = [
        ProtectedServer::start(ForwarderKind::Tidegate, stop)?,
        ProtectedServer::start(ForwarderKind::Conntrack, stop)?,
    ];
    let bisection_steps: u32 = if scale.is_full_run { BISECTION_STEPS } else { 0 };
    let mut generator: String =
        "SYNs multiplied by XDP, 60 bytes, from random forged sources; the rate is the one achieved".into();
    let mut runs: Vec<BenchRun> = Vec::new();
    for round in 0..round_count(scale) {
        let [ours, theirs]: [f64; 2] = measure_alternating(round, |index| {
            let server: &mut ProtectedServer = &mut servers[index];
            let label: String = format!("round {}: {}", round + 1, server.firewall_name());
            let result: Option<SearchResult> = search_max_rate(bisection_steps, |requested_per_s| {
                let trial: Trial = server.run_trial(requested_per_s, connection_count(scale), stop)?;
                let verdict: &str = if trial.has_passed { "passed" } else { "failed" };
                progress(&format!("{NAME}: {label}: {:.0} SYNs/s offered, {verdict}", trial.achieved_per_s));
                Ok(trial)
            })?;
            let result: SearchResult = result.ok_or_else(|| {
                LabError::CheckFailed(format!("{label}: real clients failed even at the lowest SYN rate"))
            })?;
            if result.is_generator_limited {
                let note: String =
                    format!("{label}: the generator is the limit, so the result is a lower bound");
                progress(&format!("{NAME}: {note}"));
                generator.push_str(&format!("; {note}"));
            }
            Ok(result.max_per_s / 1e3)
        })?;
        progress(&format!(
            "{NAME}: round {}: tidegate {ours:.0}, {BASELINE_NAME} {theirs:.0} k SYNs/s",
            round + 1
        ));
        runs.push(BenchRun::new(ours, theirs));
    }
    let method: BenchMethod<'_> = BenchMethod {
        name: NAME,
        generator: &generator,
        sink: "TCP echo server without SYN cookies; 100 connections a second, each from a new address; an XDP \
               program at the client's veth drops the replies to forged sources",
        cpu_placement: "CPU 0: generator, clients, server and receiving end of the port; CPU 1: forwarder and \
                        sink (synproxy: steered there by RPS)",
    };
    let threshold: Option<f64> = scale.threshold(MIN_RATE_RATIO);
    Ok(method.build_row("spoofed SYN flood", BASELINE_NAME, "k SYNs/s", BetterWhen::Higher, threshold, runs))
}

/// An echo server without SYN cookies, behind one of the two firewalls.
struct ProtectedServer {
    // Drop order: the server's threads must end before their namespace is removed.
    _echo_server: TcpEcho,
    address: SocketAddr,
    testbed: Testbed,
    /// No client address is used twice, because Tidegate does not challenge an address that it has verified.
    client_addresses_used: u32,
}

impl ProtectedServer {
    fn start(kind: ForwarderKind, stop: &StopFlag) -> Result<ProtectedServer, LabError> {
        let testbed: Testbed = Testbed::empty(kind, FLOWS, SESSION_CAPACITY, stop)?;
        let lab: &Lab = testbed.lab();
        let node: Netns = lab.node();
        node.ip(&format!("route add {FORGED_SOURCE_PREFIX} via {} dev outside", lab.plan().client.ipv4))?;
        lab.client().ip(&format!("route add local {CLIENT_PREFIX} dev lo"))?;
        add_static_neighbours(lab)?;
        lab.server().set_sysctl("net/ipv4/tcp_syncookies", "0")?;
        lab.server().set_sysctl("net/ipv4/tcp_max_syn_backlog", SERVER_SYN_BACKLOG)?;
        if kind == ForwarderKind::Conntrack {
            // The ACK that carries a cookie must be invalid for nf_conntrack, or `synproxy` does not see it.
            node.set_sysctl("net/netfilter/nf_conntrack_tcp_loose", "0")?;
            add_nft_rules(&node, NFT_SYNPROXY_RULES)?;
        } else {
            let policy: String =
                DEFAULT_POLICY.replace("name = \"outside\"\n", "name = \"outside\"\nlimit = \"public\"\n");
            reload_policy(lab, &format!("{policy}{SYN_FLOOD_LIMIT_TOML}"))?;
        }
        let address: SocketAddr = (FLOWS.server, FLOWS.server_port).into();
        let echo_server: TcpEcho = start_echo_server(lab, address)?;
        Ok(ProtectedServer { _echo_server: echo_server, address, testbed, client_addresses_used: 0 })
    }

    fn firewall_name(&self) -> &'static str {
        match self.testbed.kind() {
            ForwarderKind::Conntrack => BASELINE_NAME,
            kind => kind.name(),
        }
    }

    /// Opens real connections during a flood of `requested_per_s` SYNs per second, or at the generator's full
    /// speed if that is `None`. Returns an error if the firewall's protection was not exercised.
    fn run_trial(
        &mut self,
        requested_per_s: Option<f64>,
        connections: usize,
        stop: &StopFlag,
    ) -> Result<Trial, LabError> {
        let sources: Vec<Ipv4Addr> = (0..connections).map(|_| self.take_client_address()).collect();
        let max_failures: usize = connections * MAX_FAILURE_PERCENT / 100;
        let lab: &Lab = self.testbed.lab();
        let (replies_before, resets_before): (u64, u64) =
            (self.testbed.forged_replies_received()?, client_resets_sent(lab)?);
        let (successes, achieved_per_s): (usize, f64) = while_flooding(lab, requested_per_s, stop, || {
            count_successful_connections(lab, &sources, self.address, max_failures, stop)
        })?;
        let name: &str = self.firewall_name();
        if self.testbed.forged_replies_received()? == replies_before {
            return Err(LabError::CheckFailed(format!("{name}: no reply to a forged SYN reached the sink")));
        }
        // A client answers a challenge with a RST. It can escape the challenge just after a handshake expires.
        let resets: u64 = client_resets_sent(lab)? - resets_before;
        if self.testbed.kind() == ForwarderKind::Tidegate && resets < successes as u64 / 2 {
            return Err(LabError::CheckFailed(format!(
                "{name}: {successes} clients connected, but only {resets} answered a challenge"
            )));
        }
        Ok(Trial { achieved_per_s, has_passed: successes + max_failures >= connections })
    }

    fn take_client_address(&mut self) -> Ipv4Addr {
        self.client_addresses_used += 1;
        Ipv4Addr::from(u32::from(FLOWS.client_base) + self.client_addresses_used)
    }
}

/// Makes the neighbour entries between the node and its hosts permanent, because a flood can displace ARP.
fn add_static_neighbours(lab: &Lab) -> Result<(), LabError> {
    let node: Netns = lab.node();
    for link in &lab.plan().links {
        let host: Netns = Netns::new(&link.host_netns);
        let (host_ip, host_mac): (String, String) =
            (link.host_ipv4(0), format_mac(interface_mac(&host, link.host_ifname)?));
        let (node_ip, node_mac): (String, String) =
            (link.node_ipv4(1), format_mac(interface_mac(&node, link.port)?));
        node.ip(&format!("neigh replace {host_ip} lladdr {host_mac} dev {} nud permanent", link.port))?;
        host.ip(&format!(
            "neigh replace {node_ip} lladdr {node_mac} dev {} nud permanent",
            link.host_ifname
        ))?;
    }
    Ok(())
}

fn client_resets_sent(lab: &Lab) -> Result<u64, LabError> {
    snmp_value(&lab.client().read_proc_net("snmp")?, "Tcp:", "OutRsts")
        .ok_or_else(|| LabError::CheckFailed("the client has no OutRsts counter".into()))
}

/// Runs `work` during a flood of forged SYNs. Returns its result, and the SYNs per second that the generator
/// sent while it ran.
fn while_flooding<T>(
    lab: &Lab,
    requested_per_s: Option<f64>,
    stop: &StopFlag,
    work: impl FnOnce() -> Result<T, LabError>,
) -> Result<(T, f64), LabError> {
    let gap: Duration = requested_per_s.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(1.0 / rate));
    let gateway_mac: [u8; 6] = interface_mac(&lab.node(), "outside")?;
    let (is_done, syns_sent): (AtomicBool, AtomicU64) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let generator_thread: ScopedJoinHandle<'_, Result<(), LabError>> = scope.spawn(|| {
            lab.client().enter()?;
            pin_to_cpu(GENERATOR_CPU)?;
            let mut generator: FrameGenerator =
                FrameGenerator::load_forged_syns(&FLOWS, gap, "eth0", gateway_mac)?;
            while !is_done.load(Ordering::Relaxed) {
                generator.send(SYNS_PER_SEND)?;
                syns_sent.fetch_add(SYNS_PER_SEND.into(), Ordering::Relaxed);
            }
            Ok(())
        });
        while syns_sent.load(Ordering::Relaxed) == 0 && !generator_thread.is_finished() {
            std::thread::sleep(Duration::from_millis(5));
        }
        let work_result: Result<(T, f64), LabError> = stop.sleep(WARM_UP_TIME).and_then(|()| {
            let (start, sent_before): (Instant, u64) = (Instant::now(), syns_sent.load(Ordering::Relaxed));
            let result: T = work()?;
            let sent: u64 = syns_sent.load(Ordering::Relaxed) - sent_before;
            Ok((result, sent as f64 / start.elapsed().as_secs_f64()))
        });
        is_done.store(true, Ordering::Relaxed);
        generator_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(work_result)
    })
}
