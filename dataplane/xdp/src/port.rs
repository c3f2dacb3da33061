//! Which interface a port is, and what the rest needs to know of it.
//!
//! A container's interfaces are not named in the order of its configuration, so a port is selected
//! by name, by one of its addresses, or by the prefix that an address of it lies in.

use crate::area::HEADROOM;
use crate::error::PortError;
use crate::ethtool;
use crate::netlink::{self, Interface, Vlan};
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tidegate_dataplane::route::PortId;

/// How the configuration names a port's interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortSelector {
    /// By name.
    Name(String),
    /// By an address of it.
    Address(IpAddr),
    /// By a prefix that exactly one interface has an address in.
    Prefix(IpNet),
}

impl FromStr for PortSelector {
    type Err = std::convert::Infallible;

    /// `10.0.0.1`, `10.0.0.0/24`, or a name.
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

/// A port, as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSpec {
    /// Its number.
    pub id: PortId,
    /// Its interface.
    pub selector: PortSelector,
}

/// The state of an interface's link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    /// The interface is administratively up and has carrier.
    pub is_up: bool,
    /// How often the carrier has come or gone. This reveals a flap between two checks.
    pub carrier_changes: u32,
}

/// An interface that can be a port, as it was when asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidatePort {
    /// Kernel's number; a new one when the interface is made again.
    pub ifindex: u32,
    /// Name.
    pub name: String,
    /// MAC address.
    pub mac: [u8; 6],
    /// MTU in bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// The state of its link.
    pub link: LinkState,
    /// Receive queues in use.
    pub rx_queues: u32,
    /// Transmit queues in use.
    pub tx_queues: u32,
    /// `veth`, ...; `None` for hardware.
    pub kind: Option<String>,
    /// Of a VLAN interface: whose frames it has.
    pub vlan: Option<Vlan>,
}

impl CandidatePort {
    /// Finds a port's interface in this network namespace.
    pub fn find(selector: &PortSelector) -> Result<CandidatePort, PortError> {
        let links = netlink::links()
            .map_err(|source| PortError::Kernel { what: "cannot list interfaces".into(), source })?;
        let chosen: Vec<Interface> = match selector {
            PortSelector::Name(name) => links.into_iter().filter(|l| l.name == *name).collect(),
            PortSelector::Address(_) | PortSelector::Prefix(_) => {
                let addresses = netlink::addresses()
                    .map_err(|source| PortError::Kernel { what: "cannot list addresses".into(), source })?;
                let fits = |ip: &IpAddr| match selector {
                    PortSelector::Address(wanted) => ip == wanted,
                    PortSelector::Prefix(prefix) => prefix.contains(ip),
                    PortSelector::Name(_) => false,
                };
                let on = |l: &Interface| addresses.iter().any(|(index, ip)| *index == l.ifindex && fits(ip));
                links.into_iter().filter(|l| !l.loopback && on(l)).collect()
            }
        };
        match <[Interface; 1]>::try_from(chosen) {
            Ok([link]) => CandidatePort::of(link),
            Err(none) if none.is_empty() => Err(PortError::NotFound { selector: selector.to_string() }),
            Err(several) => Err(PortError::Ambiguous {
                selector: selector.to_string(),
                names: several.iter().map(|l| l.name.as_str()).collect::<Vec<_>>().join(", "),
            }),
        }
    }

    fn of(link: Interface) -> Result<CandidatePort, PortError> {
        let unsuitable = |what| PortError::Unsuitable { name: link.name.clone(), what };
        if link.loopback {
            return Err(unsuitable("the loopback interface"));
        }
        if !link.ethernet {
            return Err(unsuitable("not an Ethernet interface"));
        }
        let mac = link.mac.ok_or_else(|| unsuitable("an interface without a MAC address"))?;
        let (rx_queues, tx_queues) = ethtool::channels(&link.name).unwrap_or_else(|| {
            let n = link.num_rx_queues.max(1);
            (n, n)
        });
        let tx_queues: u32 = tx_queues.min(stack_tx_queues(&link).unwrap_or(u32::MAX));
        Ok(CandidatePort {
            ifindex: link.ifindex,
            mac,
            mtu: link.mtu,
            up: link.up,
            link: LinkState { is_up: link.up && link.has_carrier, carrier_changes: link.carrier_changes },
            rx_queues: rx_queues.max(1),
            tx_queues: tx_queues.max(1),
            kind: link.kind,
            vlan: link.vlan,
            name: link.name,
        })
    }

    /// The interface with this number.
    pub(crate) fn at(ifindex: u32) -> Result<CandidatePort, PortError> {
        let link = netlink::link(ifindex).map_err(|source| PortError::Kernel {
            what: "cannot read the state of an interface".into(),
            source,
        })?;
        link.map_or_else(
            || Err(PortError::NotFound { selector: format!("with index {ifindex}") }),
            CandidatePort::of,
        )
    }

    /// Whether its largest packet fits into a frame, with a tag of `tag` bytes.
    pub(crate) fn check_mtu(&self, frame_bytes: u32, tag: u32) -> Result<(), PortError> {
        let fits = frame_bytes - HEADROOM as u32 - 14 - tag;
        if self.mtu <= fits {
            return Ok(());
        }
        Err(PortError::MtuTooLarge { name: self.name.clone(), mtu: self.mtu, frame_bytes, fits })
    }
}

/// Returns the number of transmit queues that the kernel's stack, and so a socket, can use on a NIC. `ethtool` may report
/// more: virtio_net includes the queues that it reserves for XDP, and a socket on one of those never sends.
fn stack_tx_queues(link: &Interface) -> Option<u32> {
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
impl CandidatePort {
    /// An interface that is not there.
    pub(crate) fn example(kind: Option<&str>) -> CandidatePort {
        CandidatePort {
            ifindex: 1,
            name: "x".into(),
            mac: [2; 6],
            mtu: 1500,
            up: true,
            link: LinkState { is_up: true, carrier_changes: 0 },
            rx_queues: 1,
            tx_queues: 1,
            kind: kind.map(str::to_owned),
            vlan: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Red when a prefix or an address is taken for a name, or the other way round.
    #[test]
    fn selectors_are_told_apart() {
        let of = |text: &str| text.parse::<PortSelector>().unwrap();
        assert_eq!(of("eth0"), PortSelector::Name("eth0".into()));
        assert_eq!(of("10.0.0.1"), PortSelector::Address("10.0.0.1".parse().unwrap()));
        assert_eq!(of("fd00::/64"), PortSelector::Prefix("fd00::/64".parse().unwrap()));
    }

    // Red when the loopback is taken for a port, or a missing interface is not said by its selector.
    #[test]
    fn unusable_interfaces_are_refused_by_name() {
        let e = CandidatePort::find(&PortSelector::Name("lo".into())).unwrap_err();
        assert!(e.to_string().contains("loopback"), "{e}");
        let e = CandidatePort::find(&PortSelector::Prefix("203.0.113.0/24".parse().unwrap())).unwrap_err();
        assert!(e.to_string().contains("203.0.113.0/24"), "{e}");
    }

    // Red when a packet could be larger than a frame: the kernel would drop it without a word.
    #[test]
    fn an_mtu_beyond_a_frame_is_refused() {
        let info = CandidatePort { mtu: 1779, ..CandidatePort::example(None) };
        let refused = info.check_mtu(2048, 0).unwrap_err().to_string();
        assert!(refused.contains("mtu 1778`") && refused.contains("`frames.size_bytes = 4096`"), "{refused}");
        let larger = CandidatePort { mtu: 9000, ..info.clone() }.check_mtu(2048, 0).unwrap_err().to_string();
        assert!(!larger.contains("size_bytes"), "of no use for that MTU: {larger}");
        assert!(info.check_mtu(4096, 0).is_ok());
        let fits = CandidatePort { mtu: 1778, ..info };
        assert!(fits.check_mtu(2048, 0).is_ok() && fits.check_mtu(2048, 4).is_err());
    }
}
