//! The kernel's neighbours, and the tables of those on the ports, which follow them one change at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::{NeighbourTable, PortId};

/// A neighbour entry with a usable MAC address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Neighbour {
    pub mac: Mac,
    /// True if the entry is stale. The resolver must ask the kernel to confirm it when it is used.
    pub stale: bool,
    /// True if the kernel never probes the entry.
    pub is_static: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct KernelNeighbours {
    by_ifindex_and_address: BTreeMap<(u32, IpAddr), Neighbour>,
    port_by_ifindex: BTreeMap<u32, PortId>,
    pub(super) on_ports: NeighbourTable,
    pub(super) stale_on_ports: NeighbourTable,
    pub(super) static_on_ports: NeighbourTable,
}

impl KernelNeighbours {
    /// Stores a neighbour, or removes it.
    pub(super) fn set(&mut self, (ifindex, address): (u32, IpAddr), neighbour: Option<Neighbour>) {
        self.by_ifindex_and_address.remove(&(ifindex, address));
        self.by_ifindex_and_address.extend(neighbour.map(|it| ((ifindex, address), it)));
        if let Some(port) = self.port_by_ifindex.get(&ifindex) {
            self.on_ports.set((*port, address.into()), neighbour.map(|it| it.mac));
            self.stale_on_ports
                .set((*port, address.into()), neighbour.filter(|it| it.stale).map(|it| it.mac));
            self.static_on_ports
                .set((*port, address.into()), neighbour.filter(|it| it.is_static).map(|it| it.mac));
        }
    }

    pub(super) fn replace_all(&mut self, neighbours: BTreeMap<(u32, IpAddr), Neighbour>) {
        for key in std::mem::take(&mut self.by_ifindex_and_address).keys().chain(neighbours.keys()) {
            self.set(*key, neighbours.get(key).copied());
        }
    }

    pub(super) fn set_ports(&mut self, port_by_ifindex: BTreeMap<u32, PortId>) {
        if port_by_ifindex != self.port_by_ifindex {
            let old =
                std::mem::replace(self, KernelNeighbours { port_by_ifindex, ..KernelNeighbours::default() });
            self.replace_all(old.by_ifindex_and_address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mac_and_port_affect_forwarding() {
        let (mut neighbours, key) = (KernelNeighbours::default(), (1, "10.1.0.9".parse().unwrap()));
        neighbours.set(key, Some(Neighbour { mac: Mac([2; 6]), stale: false, is_static: false }));
        neighbours.set_ports([(1, PortId(0))].into());
        let before = neighbours.on_ports.clone();
        for (mac, is_same) in [(2, true), (4, false)] {
            neighbours.set(key, Some(Neighbour { mac: Mac([mac; 6]), stale: true, is_static: false }));
            assert_eq!((neighbours.on_ports == before, neighbours.stale_on_ports.count()), (is_same, 1));
        }
        neighbours.replace_all(BTreeMap::new());
        assert_eq!(neighbours.on_ports.count() + neighbours.stale_on_ports.count(), 0);
    }
}
