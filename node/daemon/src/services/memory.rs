//! What the node remembers about each `[[port]]`, so that the port stays closed without a policy, a zone or a matching
//! interface. The record is stored in the state directory.

use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use tidegate_api::files::read_utf8;
use tidegate_config::policy::check_committed_policy;
use tidegate_config::{Config, PortConfig};
use tidegate_netlink::KernelLink;
use tidegate_rules::{NodePorts, ServiceList};

/// The content of `services.json`. `tidegate port release` deletes entries from it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct PortMemory {
    /// The records, by port name.
    pub(super) ports: BTreeMap<String, PortRecord>,
    /// What the other nodes reported last, by member ID. A stopped peer must stay closed when this node restarts.
    #[serde(default)]
    pub(super) peers: BTreeMap<u16, PeerRecord>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PeerRecord {
    pub(super) port_addresses: Vec<IpAddr>,
    pub(super) service_ports: Arc<NodePorts>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PortRecord {
    /// The list of the port's zone in the last confirmed policy that had one.
    pub(super) services: Option<Arc<ServiceList>>,
    pub(super) interface: Option<LastInterface>,
    pub(super) advertisements: Advertisements,
}

/// The interface that a port had most recently.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LastInterface {
    pub(super) name: String,
    pub(super) ifindex: u32,
    pub(super) mac: Option<[u8; 6]>,
    /// Excludes link-local addresses, which several interfaces can share.
    pub(super) addresses: Vec<IpAddr>,
    /// The name of the bridge or bond that the interface has joined.
    pub(super) master: Option<String>,
}

/// What a port without `accept_ra` does with router advertisements.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Advertisements {
    #[default]
    Dropped,
    /// Accepted until the node has seen whether the port depended on them before the upgrade.
    Undecided,
    /// Accepted, because the port depended on them before the upgrade.
    Inherited,
}

impl LastInterface {
    pub(super) fn new(link: &KernelLink, addresses: impl Iterator<Item = IpAddr>) -> LastInterface {
        let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        LastInterface {
            name: link.name.clone(),
            ifindex: link.ifindex,
            mac: link.mac.map(|mac| mac.0),
            addresses: addresses.filter(|ip| !is_link_local(ip)).collect(),
            master: link.master.as_ref().map(|master| master.name.clone()),
        }
    }

    /// Returns true if `other` is this interface after a rename, a reboot or the loss of an address. The name alone does
    /// not show that, and neither does the MAC address, which VLANs share.
    pub(super) fn is_same_as(&self, other: &LastInterface) -> bool {
        let has_same_name = self.name == other.name;
        self.mac == other.mac && (has_same_name || self.ifindex == other.ifindex)
            || has_same_name && self.addresses.iter().any(|it| other.addresses.contains(it))
    }
}

impl PortRecord {
    pub(super) fn services_or_default(&self) -> Arc<ServiceList> {
        self.services.clone().unwrap_or_else(|| Arc::new(ServiceList::for_new_port()))
    }

    pub(super) fn accepts_advertisements(&self, port: &PortConfig) -> bool {
        port.accept_ra.unwrap_or(self.advertisements != Advertisements::Dropped)
    }
}

impl PortMemory {
    /// Reads the records of `ports`. Without a file, a node that has run before has just been upgraded.
    pub(super) fn load(file: &Path, ports: &[PortConfig], is_first_start: bool) -> PortMemory {
        let read = std::fs::read(file).and_then(|bytes| Ok(serde_json::from_slice::<PortMemory>(&bytes)?));
        let (mut stored, advertisements) = match read {
            Ok(stored) => (stored, Advertisements::Dropped),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (
                PortMemory::default(),
                if is_first_start { Advertisements::Dropped } else { Advertisements::Undecided },
            ),
            Err(error) => {
                tracing::warn!(
                    "cannot read {}: {error}. A port whose zone is unknown accepts only SSH, ping and cluster traffic",
                    file.display()
                );
                (PortMemory::default(), Advertisements::Dropped)
            }
        };
        let record_of = |port: &PortConfig| {
            let mut record = stored
                .ports
                .remove(&port.name)
                .unwrap_or(PortRecord { advertisements, ..Default::default() });
            if port.accept_ra.is_some() {
                record.advertisements = Advertisements::Dropped;
            }
            (port.name.clone(), record)
        };
        PortMemory { ports: ports.iter().map(record_of).collect(), peers: stored.peers }
    }

    pub(super) fn record_mut(&mut self, port: &PortConfig) -> &mut PortRecord {
        self.ports.entry(port.name.clone()).or_default()
    }

    /// Takes the missing lists from the policy file of a member that has lost its state, because the list for new ports
    /// would open SSH everywhere. The file is probably outdated, so it may not open a port completely.
    pub(super) fn recover_from_policy_file(&mut self, config: &Config) {
        let is_needed: bool = self.ports.values().any(|record| record.services.is_none());
        let Some(path) = config.policy.as_ref().filter(|_| is_needed) else { return };
        let Ok(text) = read_utf8(path, tidegate_policy::FILE_BYTES_MAX) else { return };
        let Some(file) = check_committed_policy("", &text).1 else { return };
        for port in &config.ports {
            let zone = file.zones.iter().find(|zone| *zone.name == *port.zone);
            let list =
                zone.and_then(|it| Some(ServiceList::resolve(&file, it.permitted_host_services.as_ref()?)));
            let record = self.record_mut(port);
            record.services =
                record.services.take().or(list.filter(|it| !it.permits_everything()).map(Arc::new));
        }
    }

    /// Records the lists of a confirmed policy.
    pub(super) fn remember_services(&mut self, core: &NodeCore, policy: &ActivePolicy) {
        for port in &core.config.ports {
            if let Some(services) = declared_services(policy, port) {
                self.record_mut(port).services = Some(services);
            }
        }
    }
}

/// Returns the list that the policy gives a port, or `None` if the policy does not say.
pub(super) fn declared_services(policy: &ActivePolicy, port: &PortConfig) -> Option<Arc<ServiceList>> {
    let zone = policy.policy.zones().iter().find(|zone| *zone.name == *port.zone)?;
    let services =
        || policy.policy.zone_services(zone.id).cloned().unwrap_or_else(|| Arc::new(ServiceList::any()));
    (!policy.zones_with_unknown_services.contains(&port.zone)).then(services)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(keys: &str) -> Vec<PortConfig> {
        let text = format!("policy = 'p'\n[[port]]\nname = 'wan'\nzone = 'wan'\ninterface = 'eth0'\n{keys}");
        tidegate_config::parse(Path::new("/n.toml"), text).unwrap().ports
    }

    /// The text is what release 0.11.0 writes. Fails if it no longer opens, or if a port that has left stays.
    #[test]
    fn stored_records_open() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = r#"{"ports": {"gone": {}, "wan": {"advertisements": "inherited",
            "interface": {"name": "eth0", "ifindex": 2, "mac": [2, 0, 0, 0, 0, 1], "addresses": ["192.0.2.1"], "master": null},
            "services": [{"name": "cluster", "ports": "cluster", "sources": ["10.0.0.0/8"]}, {"name": "ssh", "sources": null,
                "ports": {"terms": [{"protocol": 6, "source_ports": {"first": 0, "last": 65535},
                "destination_ports": {"first": 22, "last": 22}}]}}]}}}"#;
        std::fs::write(&file, text).unwrap();
        let memory = PortMemory::load(file.path(), &ports(""), false);
        let record = &memory.ports["wan"];
        assert_eq!((memory.ports.len(), record.advertisements), (1, Advertisements::Inherited));
        assert_eq!(record.services_or_default().0[1], ServiceList::for_new_port().0[0]);
        let decided = PortMemory::load(file.path(), &ports("accept_ra = false"), false);
        assert_eq!(decided.ports["wan"].advertisements, Advertisements::Dropped);
    }

    /// Fails if a new node or a damaged file lets advertisements in, or if an upgraded node drops them unexamined.
    #[test]
    fn only_an_upgrade_may_inherit_advertisements() {
        let directory = tempfile::tempdir().unwrap();
        let (file, ports) = (directory.path().join("services.json"), ports(""));
        let accepts = |is_first_start| {
            PortMemory::load(&file, &ports, is_first_start).ports["wan"].accepts_advertisements(&ports[0])
        };
        assert_eq!([true, false].map(accepts), [false, true]);
        std::fs::write(&file, "{").unwrap();
        assert!(!accepts(false));
    }

    #[test]
    fn inherited_name_is_another_interface() {
        let interface = |name: &str, ifindex, mac, address: &str| LastInterface {
            name: name.to_owned(),
            ifindex,
            mac: Some([mac; 6]),
            addresses: vec![address.parse().unwrap()],
            master: None,
        };
        let last = interface("eth0", 2, 2, "2001:db8::1");
        for (other, expected) in [
            (interface("wan", 2, 2, "192.0.2.1"), true),
            (interface("eth0", 7, 2, "192.0.2.1"), true),
            (interface("eth0", 7, 4, "2001:db8::1"), true),
            (interface("eth0", 2, 4, "192.0.2.1"), false),
            (interface("eth0.5", 7, 2, "192.0.2.1"), false),
        ] {
            assert_eq!(last.is_same_as(&other), expected, "{other:?}");
        }
    }
}
