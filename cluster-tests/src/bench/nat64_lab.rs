//! Adds NAT64 to the node of a lab: with Tidegate's policy, or with Tayga and the kernel.

use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::forwarder_lab::run_script;
use super::testbed::{NFT_SNAT_RULES, SNAT_POLICY_TOML, add_nft_rules};
use super::tunnels::testbed::{ChildGuard, wait_until};
use crate::LabError;
use crate::lab::{Forwarder, Lab, NodePlan};
use crate::sys::{Netns, StopFlag, read_file, run_in, write_file};

const PREFIX: &str = "fd81:64::/96";
pub(super) const CLIENT: Ipv6Addr = Ipv6Addr::new(0xfd81, 1, 0, 0, 0, 0, 0, 0x10);
/// 10.81.2.10 in the prefix.
pub(super) const SERVER: Ipv6Addr = Ipv6Addr::new(0xfd81, 0x64, 0, 0, 0, 0, 0x0a51, 0x020a);
const NFT_TAYGA_RULES: &str = "add rule inet firewall forward iifname outside oifname tayga accept\n\
    add rule inet firewall forward iifname tayga oifname inside accept\n";

/// Lets the lab's client reach [`SERVER`]. Returns Tayga's process, unless the forwarder is Tidegate.
pub(super) fn enable(lab: &Lab, stop: &StopFlag) -> Result<Option<ChildGuard>, LabError> {
    let node: &NodePlan = &lab.plan().nodes[0];
    let tayga: Option<ChildGuard> = if lab.spec().forwarder == Forwarder::Tidegate {
        let entry: String = format!(
            "[[nat64]]\nname = \"lan\"\nfrom = \"outside\"\nprefix = \"{PREFIX}\"\naddress = \"shared\"\n"
        );
        let policy: String = read_file(&node.policy_path)?;
        let pool: &str = if policy.contains(SNAT_POLICY_TOML) { "" } else { SNAT_POLICY_TOML };
        write_file(&node.policy_path, &(policy + pool + &entry))?;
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
