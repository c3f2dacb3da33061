//! Tests what a zone without `services` means on new and upgraded nodes, across restarts.

use super::*;
use tempfile::TempDir;

const PEER: &str = r#"[[wireguard.peer]]
name = "ann"
public_key = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI="
allowed = ["10.98.0.2/32"]
zone = "inside"
"#;
/// The zone `inside` has a port and no `services`. [`PEER`] makes it a VPN zone.
const WITHOUT_PEERS: &str = r#"zone = [{ name = "tunnel" }, { name = "inside" }, { name = "outside", services = [] }]
group = [{ id = 1, addresses = { inside = "10.0.2.1" } }]
[wireguard]
group = 1
public_key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="
"#;

fn with_peer() -> String {
    format!("{WITHOUT_PEERS}{PEER}")
}

#[derive(PartialEq, Debug)]
enum Inside {
    Open,
    Closed,
    Unknown,
}

fn inside(policy: &ActivePolicy) -> Inside {
    match &policy.policy_file.zones[1].permitted_host_services {
        None => Inside::Open,
        Some(_) if policy.zones_with_unknown_services.contains("inside") => Inside::Unknown,
        Some(_) => Inside::Closed,
    }
}

fn activate(store: &PolicyStore, text: &str) -> Arc<ActivePolicy> {
    store.activate_committed(1, sha256(text), text, "test").unwrap()
}

struct Site {
    directory: TempDir,
    config: Config,
}

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let text = format!(
            "policy = \"policy.toml\"\n[[port]]\nname = \"inside\"\nzone = \"inside\"\ninterface = \"eth0\"\n\
             [cluster]\ndirectory = \"{}\"\n",
            directory.path().join("state").display()
        );
        let config = tidegate_config::parse(&directory.path().join("node.toml"), text).unwrap();
        Site { directory, config }
    }

    fn write_policy(&self, text: &str) {
        std::fs::write(self.directory.path().join("policy.toml"), text).unwrap();
    }

    fn start(&self, text: &str, is_first_start: bool) -> (PolicyStore, Arc<ActivePolicy>) {
        self.write_policy(text);
        let store = PolicyStore::open(&self.config, is_first_start);
        let policy = store.load_and_activate(|_, _| Ok(())).unwrap();
        store.finish_start(&self.config.cluster.state_directory, &[]);
        (store, policy)
    }

    fn start_member(&self, stored: &[&str], is_first_start: bool) -> PolicyStore {
        let store = PolicyStore::open(&self.config, is_first_start);
        let hashes: Vec<[u8; 32]> = stored.iter().map(|text| sha256(text)).collect();
        store.finish_start(&self.config.cluster.state_directory, &hashes);
        store
    }

    fn message(&self, policy: &ActivePolicy) -> Option<String> {
        policy.describe_missing_services(&self.config.ports)
    }
}

/// Fails if an upgrade or a later restart closes a zone, or if the operator is not told that it is open.
#[test]
fn upgraded_node_stays_open() {
    for (text, offers_any) in [(with_peer(), false), (WITHOUT_PEERS.to_owned(), true)] {
        let site = Site::new();
        for _ in 0..3 {
            let policy = site.start(&text, false).1;
            assert_eq!(inside(&policy), Inside::Open);
            let message = site.message(&policy).unwrap();
            assert!(message.contains("for zone inside, so"), "{message}");
            assert_eq!(message.contains("[\"any\"]"), offers_any, "{message}");
        }
    }
}

/// Fails if a restart, or the removal of the zone's last peer, opens a VPN zone on a new site.
#[test]
fn new_node_stays_closed() {
    let site = Site::new();
    for is_first_start in [true, false] {
        let policy = site.start(&with_peer(), is_first_start).1;
        assert_eq!((inside(&policy), site.message(&policy)), (Inside::Closed, None));
    }
    for text in [WITHOUT_PEERS.to_owned(), WITHOUT_PEERS.replace("10.0.2.1", "10.0.2.2")] {
        let policy = site.start(&text, false).1;
        assert_eq!(inside(&policy), Inside::Unknown);
        assert!(site.message(&policy).unwrap().contains("last confirmed list"));
    }
}

/// Fails if a router that monitors its tunnel can no longer ping the gateway.
#[test]
fn vpn_zone_without_port_may_ping_virtual_addresses() {
    let active = Site::new().start(&with_peer(), true).1;
    let answers_ping = |name: &str| {
        let zone = active.policy.zones().iter().find(|zone| &*zone.name == name).unwrap();
        active.policy.answers_ping(zone.id, "10.98.0.2".parse::<std::net::IpAddr>().unwrap().into())
    };
    assert_eq!(["tunnel", "inside", "outside"].map(answers_ping), [true, false, false]);
}

/// Fails if a first start accepts the missing key, or if a refused start or `node check` leaves state behind.
#[test]
fn first_start_refuses_missing_key() {
    let site = Site::new();
    site.write_policy(WITHOUT_PEERS);
    for is_first_start in [true, false] {
        let loaded = PolicyStore::open(&site.config, is_first_start).load_and_activate(|_, _| Ok(()));
        assert_eq!(loaded.is_err(), is_first_start);
        assert!(!site.config.cluster.state_directory.exists());
    }
}

/// Fails if a reload accepts the missing key, if the lockout check sees an unresolved policy, or if the
/// commit-confirm rollback closes the zone, at once or after an edit of the old file.
#[test]
fn reload_is_strict_and_rollback_reopens() {
    let site = Site::new();
    let (store, legacy) = site.start(WITHOUT_PEERS, false);
    assert!(store.load_and_activate(|_, _| Ok(())).is_err());
    site.write_policy(&with_peer().replace("10.0.2.1", "10.0.2.2"));
    let reloaded = store.load_and_activate(|_, next| {
        assert_eq!(next.zones[1].permitted_host_services, Some(Vec::new()));
        Ok(())
    });
    assert_eq!(inside(&reloaded.unwrap()), Inside::Closed);
    assert_eq!(inside(&store.reactivate(&legacy).unwrap()), Inside::Open);
    assert_eq!(inside(&site.start(&WITHOUT_PEERS.replace("10.0.2.1", "10.0.2.3"), false).1), Inside::Open);
}

/// Fails if a new peer or a rollback closes a zone of an upgraded cluster, or if a later revision counts as stored
/// at the upgrade.
#[test]
fn upgraded_cluster_keeps_its_revisions_open() {
    let site = Site::new();
    let [earlier, later] = ["10.0.2.2", "10.0.2.3"].map(|address| with_peer().replace("10.0.2.1", address));
    let store = site.start_member(&[&earlier, WITHOUT_PEERS], false);
    assert_eq!(inside(&activate(&store, WITHOUT_PEERS)), Inside::Open);
    let store = site.start_member(&[&earlier, WITHOUT_PEERS, &later], false);
    assert_eq!(inside(&activate(&store, &with_peer())), Inside::Open);
    assert_eq!(inside(&activate(&store, &later)), Inside::Closed);
    assert_eq!(inside(&activate(&store, &earlier)), Inside::Open);
}

/// Fails if removing a zone's last peer opens the zone, or if a new member closes a zone of an older cluster.
#[test]
fn new_member_inherits_or_follows_cluster() {
    let site = Site::new();
    let store = site.start_member(&[], true);
    assert_eq!(inside(&activate(&store, &with_peer())), Inside::Closed);
    assert_eq!(inside(&activate(&store, WITHOUT_PEERS)), Inside::Unknown);
    assert_eq!(inside(&activate(&store, &WITHOUT_PEERS.replace("10.0.2.1", "10.0.2.2"))), Inside::Open);
}

/// Fails if a damaged record makes a new site look like an upgraded one.
#[test]
fn damaged_record_opens_no_vpn_zone() {
    let site = Site::new();
    site.start(&with_peer(), true);
    std::fs::write(site.config.cluster.state_directory.join("services-omitted.json"), "{").unwrap();
    assert_eq!(inside(&site.start(&with_peer(), false).1), Inside::Closed);
}
