//! Connects a pair's interfaces `wan2` to the client's `eth1`, in the networks 10.82.1.0/24 and fd82:1::/64.

use super::files::port_config;
use super::{Lab, accept_xdp_redirects};
use crate::LabError;
use crate::sys::deadline::Deadline;
use crate::sys::{Netns, StopFlag, read_file, write_file};

impl Lab {
    /// Returns the namespace of the second uplink's switch. Its ports are `node1`, `node2` and `client`.
    pub fn second_switch(&self) -> Netns {
        // The lab removes every namespace that is named after its client in this way.
        Netns::new(format!("{}.wan2", self.client().name()))
    }

    pub fn wire_second_uplink(&self, stop: &StopFlag) -> Result<(), LabError> {
        let switch: Netns = self.second_switch();
        switch.create()?;
        switch.set_sysctl("net/ipv6/conf/default/disable_ipv6", "1")?;
        switch.ip("link add br0 up type bridge mcast_snooping 0")?;
        let hosts: [(&str, Netns, &str, u32); 3] = [
            ("node1", self.member(1).netns(), "wan2", 1),
            ("node2", self.member(2).netns(), "wan2", 2),
            ("client", self.client(), "eth1", 10),
        ];
        for (port, host, ifname, number) in &hosts {
            let queues: &str = "numrxqueues 1 numtxqueues 1";
            let peer: String = format!("name {ifname} {queues} netns {}", host.name());
            switch.ip(&format!("link add {port} {queues} type veth peer {peer}"))?;
            switch.ip(&format!("link set {port} master br0 up"))?;
            accept_xdp_redirects(&switch, port, self.spec())?;
            host.ip(&format!("address add 10.82.1.{number}/24 dev {ifname}"))?;
            host.ip(&format!("address add fd82:1::{number}/64 dev {ifname} nodad"))?;
            host.ip(&format!("link set {ifname} up"))?;
        }
        hosts.iter().try_for_each(|(_, host, ifname, _)| {
            Deadline::new(stop).poll_until_ok(host.name(), || {
                let addresses: String = host.ip(&format!("-6 address show dev {ifname} scope link"))?;
                Ok(addresses.is_empty().then(|| format!("{ifname} has no link-local address")))
            })
        })
    }

    /// Restarts each node with the port `wan2` in `zone`.
    pub fn restart_with_second_uplink(&self, zone: &str, stop: &StopFlag) -> Result<(), LabError> {
        for node in [2, 1].map(|number| self.member(number)) {
            let (file, port) =
                (&node.plan().config_path, port_config(node.plan(), "wan2", zone, self.spec()));
            write_file(file, &format!("{}\n{port}", read_file(file)?))?;
            node.terminate()?;
            node.start(stop)?;
        }
        Ok(())
    }
}
