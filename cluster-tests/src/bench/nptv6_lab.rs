//! Adds IPv6 prefix translation to the node of a lab. A flowtable needs connection tracking, so the kernel uses source NAT.

use std::net::Ipv6Addr;

use super::netfilter::add_nft_rules;
use super::tunnels::testbed::wait_until;
use crate::LabError;
use crate::lab::{Forwarder, Lab};
use crate::sys::{StopFlag, read_file, run_in, write_file};

const CLIENT_PREFIX: &str = "fd82::/48";
pub(super) const CLIENT: Ipv6Addr = Ipv6Addr::new(0xfd82, 0, 0, 0, 0, 0, 0, 0x10);
pub(super) const SERVER: Ipv6Addr = Ipv6Addr::new(0xfd81, 2, 0, 0, 0, 0, 0, 0x10);
const NFT_RULES: &str = "table ip6 nat {\n chain out {\n type nat hook postrouting priority srcnat;\n \
    ip6 saddr fd82::10 snat to fd84::10\n }\n}\n";

/// Gives the lab's client the address [`CLIENT`], which the node translates on the way to [`SERVER`].
pub(super) fn enable(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    lab.client().ip(&format!("address add {CLIENT}/128 dev eth0 nodad"))?;
    lab.node().ip(&format!("route add {CLIENT_PREFIX} via {} dev outside", lab.plan().client.ipv6))?;
    if lab.spec().forwarder == Forwarder::Tidegate {
        let entry: String = format!(
            "[[static_nat]]\nname = \"prefix\"\nzone = \"inside\"\ninside = \"{CLIENT_PREFIX}\"\noutside = \"fd84::/48\"\n"
        );
        let path = &lab.plan().nodes[0].policy_path;
        write_file(path, &(read_file(path)? + &entry))?;
        lab.json(&["policy", "reload"])?;
    } else {
        add_nft_rules(&lab.node(), NFT_RULES)?;
    }
    let ping = ["-c", "1", "-W", "1", "-I", &CLIENT.to_string(), &SERVER.to_string()];
    wait_until(
        "a ping passes through NPTv6",
        stop,
        || Ok(run_in(Some(&lab.client()), "ping", &ping)?.success),
    )
}
