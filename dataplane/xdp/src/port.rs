//! Finds the network interface of a `[[port]]` entry and reads its properties.
//!
//! A container's interfaces are not named in configuration order, so an interface can be selected by name, by
//! one of its addresses, or by a prefix that contains one of its addresses.

use crate::error::PortError;
use crate::ethtool;
use crate::netlink::{self, KernelInterface, Vlan};
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tidegate_dataplane::route::PortId;

/// Maximum number of receive queues: the size of the XDP program's socket map (`QUEUES_MAX` in the C source).
pub(crate) const MAX_RX_QUEUES: u32 = 256;

/// The way in which the configuration identifies an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortSelector {
    Name(String),
    /// The interface that has this address.
    Address(IpAddr),
    /// The interface that has an address in this prefix. Exactly one interface must match.
    Prefix(IpNet),
}

impl FromStr for PortSelector {
    type Err = std::convert::Infallible;

    /// Parses an address (`10.0.0.1`) or a prefix (`10.0.0.0/24`). Any other text is an interface name.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(if let Ok(address) = text.parse() {
            PortSelector::Address(address)
        } else if let Ok(prefix) = text.parse() {
            PortSelector::Prefix(prefix)
        } else {
            PortSelector::Name(text.into())
        })
    }
}

impl std::fmt::Display for PortSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PortSelector::Name(name) => f.write_str(name),
            PortSelector::Address(address) => write!(f, "with address {address}"),
            PortSelector::Prefix(prefix) => write!(f, "with an address in {prefix}"),
        }
    }
}

/// The configuration of one `[[port]]` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSpec {
    pub id: PortId,
    pub selector: PortSelector,
}

/// The state of an interface's link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    /// The interface is administratively up and has carrier.
    pub is_up: bool,
    /// Number of carrier transitions. This reveals a flap between two checks.
    pub carrier_changes: u32,
}

/// A snapshot of an Ethernet interface that is suitable for a `[[port]]` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceInfo {
    /// The kernel's interface index, which changes if the interface is recreated.
    pub ifindex: u32,
    pub name: String,
    pub mac: [u8; 6],
    pub mtu: u32,
    /// Administratively up.
    pub is_admin_up: bool,
    pub link: LinkState,
    /// Receive queues in use.
    pub rx_queues: u32,
    /// Transmit queues in use.
    pub tx_queues: u32,
    /// The link kind, such as `veth`, or `None` for a physical NIC.
    pub link_kind: Option<String>,
    /// The parent and VLAN id, if this is a VLAN interface.
    pub vlan: Option<Vlan>,
}

impl InterfaceInfo {
    /// Finds the one interface in this network namespace that matches the selector.
    pub fn find(selector: &PortSelector) -> Result<InterfaceInfo, PortError> {
        let links = netlink::list_links().map_err(|source| PortError::KernelRequestFailed {
            context: "cannot list interfaces".into(),
            source,
        })?;
        let matching: Vec<KernelInterface> = match selector {
            PortSelector::Name(name) => links.into_iter().filter(|l| l.name == *name).collect(),
            PortSelector::Address(_) | PortSelector::Prefix(_) => {
                let addresses = netlink::list_addresses().map_err(|source| {
                    PortError::KernelRequestFailed { context: "cannot list addresses".into(), source }
                })?;
                let is_match = |ip: &IpAddr| match selector {
                    PortSelector::Address(address) => ip == address,
                    PortSelector::Prefix(prefix) => prefix.contains(ip),
                    PortSelector::Name(_) => false,
                };
                let has_matching_address = |l: &KernelInterface| {
                    addresses.iter().any(|(index, ip)| *index == l.ifindex && is_match(ip))
                };
                links.into_iter().filter(|l| !l.is_loopback && has_matching_address(l)).collect()
            }
        };
        match <[KernelInterface; 1]>::try_from(matching) {
            Ok([link]) => InterfaceInfo::from_link(link),
            Err(none) if none.is_empty() => Err(PortError::NotFound { selector: selector.to_string() }),
            Err(several) => Err(PortError::Ambiguous {
                selector: selector.to_string(),
                names: several.iter().map(|l| l.name.as_str()).collect::<Vec<_>>().join(", "),
            }),
        }
    }

    fn from_link(link: KernelInterface) -> Result<InterfaceInfo, PortError> {
        let unsuitable = |kind| PortError::Unsuitable { name: link.name.clone(), kind };
        if link.is_loopback {
            return Err(unsuitable("the loopback interface"));
        }
        if !link.is_ethernet {
            return Err(unsuitable("not an Ethernet interface"));
        }
        let mac = link.mac.ok_or_else(|| unsuitable("an interface without a MAC address"))?;
        let (rx_queues, tx_queues) = ethtool::rx_tx_queue_counts(&link.name).unwrap_or_else(|| {
            let n = link.num_rx_queues.max(1);
            (n, n)
        });
        let tx_queues: u32 = tx_queues.min(kernel_usable_tx_queues(&link).unwrap_or(u32::MAX));
        Ok(InterfaceInfo {
            ifindex: link.ifindex,
            mac,
            mtu: link.mtu,
            is_admin_up: link.is_admin_up,
            link: LinkState {
                is_up: link.is_admin_up && link.has_carrier,
                carrier_changes: link.carrier_changes,
            },
            rx_queues: rx_queues.max(1),
            tx_queues: tx_queues.max(1),
            link_kind: link.kind,
            vlan: link.vlan,
            name: link.name,
        })
    }

    /// Reads the current state of the interface with this ifindex.
    pub(crate) fn from_ifindex(ifindex: u32) -> Result<InterfaceInfo, PortError> {
        let link = netlink::get_link(ifindex).map_err(|source| PortError::KernelRequestFailed {
            context: "cannot read the state of an interface".into(),
            source,
        })?;
        link.map_or_else(
            || Err(PortError::NotFound { selector: format!("with index {ifindex}") }),
            InterfaceInfo::from_link,
        )
    }
}

/// Returns the number of transmit queues that the kernel's stack, and so a socket, can use on a NIC. Returns
/// `None` for a software interface such as veth, or if sysfs does not show the NIC. `ethtool` may report
/// more: virtio_net includes the queues that it reserves for XDP, and a socket on one of those never sends.
fn kernel_usable_tx_queues(link: &KernelInterface) -> Option<u32> {
    if link.kind.is_some() {
        return None;
    }
    let directory: PathBuf = Path::new("/sys/class/net").join(&link.name);
    // sysfs may show another network namespace.
    let ifindex: u32 = std::fs::read_to_string(directory.join("ifindex")).ok()?.trim().parse().ok()?;
    let queues = std::fs::read_dir(directory.join("queues")).ok()?.flatten();
    let count: usize = queues.filter(|queue| queue.file_name().to_string_lossy().starts_with("tx-")).count();
    (ifindex == link.ifindex && count > 0).then_some(count as u32)
}

#[cfg(test)]
impl InterfaceInfo {
    /// Returns a fictitious interface for tests.
    pub(crate) fn test_fixture(kind: Option<&str>) -> InterfaceInfo {
        InterfaceInfo {
            ifindex: 1,
            name: "x".into(),
            mac: [2; 6],
            mtu: 1500,
            is_admin_up: true,
            link: LinkState { is_up: true, carrier_changes: 0 },
            rx_queues: 1,
            tx_queues: 1,
            link_kind: kind.map(str::to_owned),
            vlan: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an address, a prefix or a name is parsed as the wrong kind of selector.
    #[test]
    fn selector_kind_is_inferred_from_text() {
        let parse = |text: &str| text.parse::<PortSelector>().unwrap();
        assert_eq!(parse("eth0"), PortSelector::Name("eth0".into()));
        assert_eq!(parse("10.0.0.1"), PortSelector::Address("10.0.0.1".parse().unwrap()));
        assert_eq!(parse("fd00::/64"), PortSelector::Prefix("fd00::/64".parse().unwrap()));
    }

    // Fails if the loopback interface is accepted, or the error for a missing interface omits the selector.
    #[test]
    fn unusable_interface_errors_name_the_cause() {
        let e = InterfaceInfo::find(&PortSelector::Name("lo".into())).unwrap_err();
        assert!(e.to_string().contains("loopback"), "{e}");
        let e = InterfaceInfo::find(&PortSelector::Prefix("203.0.113.0/24".parse().unwrap())).unwrap_err();
        assert!(e.to_string().contains("203.0.113.0/24"), "{e}");
    }
}
