//! `nat64`: the methods of `closed_loop` and `iperf3`, with an IPv6 client and an IPv4 server.
//!
//! The baseline is Tayga, a stateless translator on a TUN interface. The kernel adds connection tracking and source
//! NAT, so that both sides do the same job.

use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::closed_loop::{self, CIRCULATING_FRAMES, Rates, RingLoad, SMALL, lower_row};
use super::forwarder_lab::run_script;
use super::report::BenchRow;
use super::testbed::ForwarderKind::{Conntrack, TcMode, Tidegate};
use super::testbed::{NFT_SNAT_RULES, SNAT_POLICY_TOML, add_nft_rules, start_idle_lab};
use super::tunnels::testbed::{ChildGuard, wait_until};
use super::{BenchResult, BenchScale, bulk_tcp};
use crate::LabError;
use crate::lab::{Forwarder, Lab, NodePlan};
use crate::sys::{Netns, StopFlag, read_file, run_in, write_file};

pub const NAME: &str = "nat64";
const BASELINE_NAME: &str = "tayga";
/// The target for the ratio of packets per CPU second.
const PACKET_RATE_TARGET: f64 = 2.0;
const PREFIX: &str = "fd81:64::/96";
pub(super) const CLIENT: Ipv6Addr = Ipv6Addr::new(0xfd81, 1, 0, 0, 0, 0, 0, 0x10);
/// 10.81.2.10 in the prefix.
pub(super) const SERVER: Ipv6Addr = Ipv6Addr::new(0xfd81, 0x64, 0, 0, 0, 0, 0x0a51, 0x020a);
const NFT_TAYGA_RULES: &str = "add rule inet firewall forward iifname outside oifname tayga accept\n\
    add rule inet firewall forward iifname tayga oifname inside accept\n";

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows: Vec<BenchRow> = Vec::new();
    // The larger packets have 1,500 bytes in IPv6.
    for (case, frame_len) in [("small packets", SMALL.frame_len), ("large packets", 1_494)] {
        let native: RingLoad = RingLoad { flows: CIRCULATING_FRAMES as u32, frame_len, ..SMALL };
        let (nat64, nat44) = (RingLoad { has_nat64: true, ..native }, RingLoad { has_nat: true, ..native });
        let forwarders = [(Tidegate, nat64), (Conntrack, nat64), (TcMode, nat64), (Tidegate, nat44)];
        let rates: Rates = closed_loop::measure(forwarders, scale, stop, &mut |text| {
            progress(&format!("{NAME} {case}: {text}"))
        })?;
        let target: Option<f64> = scale.threshold(PACKET_RATE_TARGET);
        rows.push(lower_row(case, &rates, [0, 1], BASELINE_NAME, target));
        rows.push(lower_row(&format!("{case}, TC mode"), &rates, [2, 1], BASELINE_NAME, target));
        rows.push(lower_row(case, &rates, [0, 3], "IPv4 NAT", None));
    }
    let (scale, server): (&BenchScale, &str) = (&scale.in_short_rounds(), &SERVER.to_string());
    let kernel: Lab = start_idle_lab(Conntrack, false, stop)?;
    let _tayga: Option<ChildGuard> = enable(&kernel, stop)?;
    for (case, kind) in [("bulk TCP", Tidegate), ("bulk TCP, TC mode", TcMode)] {
        let ours: Lab = start_idle_lab(kind, false, stop)?;
        enable(&ours, stop)?;
        rows.push(bulk_tcp::compare_labs(
            case,
            [&ours, &kernel],
            BASELINE_NAME,
            server,
            scale,
            stop,
            progress,
        )?);
    }
    Ok(rows.into_iter().map(|row| BenchRow { name: NAME.to_owned(), ..row }).collect())
}

/// Lets the lab's client reach [`SERVER`]. Returns Tayga's process, unless the forwarder is Tidegate.
pub(super) fn enable(lab: &Lab, stop: &StopFlag) -> Result<Option<ChildGuard>, LabError> {
    let node: &NodePlan = &lab.plan().nodes[0];
    let tayga: Option<ChildGuard> = if lab.spec().forwarder == Forwarder::Tidegate {
        let entry: String = format!(
            "[[nat64]]\nname = \"lan\"\nfrom = \"outside\"\nprefix = \"{PREFIX}\"\naddress = \"shared\"\n"
        );
        write_file(&node.policy_path, &(read_file(&node.policy_path)? + SNAT_POLICY_TOML + &entry))?;
        lab.json(&["policy", "reload"])?;
        None
    } else {
        Some(start_tayga(&lab.node(), node.dir.join("tayga.conf"))?)
    };
    wait_until("a ping passes through NAT64", stop, || {
        Ok(run_in(Some(&lab.client()), "ping", &["-c", "1", "-W", "1", &SERVER.to_string()])?.success)
    })?;
    Ok(tayga)
}

fn start_tayga(node: &Netns, config: PathBuf) -> Result<ChildGuard, LabError> {
    write_file(
        &config,
        &format!("tun-device tayga\nipv4-addr 10.85.0.1\nprefix {PREFIX}\nmap 10.85.0.2 {CLIENT}\n"),
    )?;
    run_script(
        node,
        &format!(
            "ip tuntap add tayga mode tun; ip link set tayga up; \
             ip route add 10.85.0.0/24 dev tayga; ip route add {PREFIX} dev tayga"
        ),
    )?;
    add_nft_rules(node, &format!("{NFT_SNAT_RULES}{NFT_TAYGA_RULES}"))?;
    let mut command: Command = node.command("tayga");
    command.arg("--nodetach").arg("--config").arg(config).stderr(Stdio::null());
    ChildGuard::start(command)
}
