//! Tests the commands that import, add and remove WireGuard peers.

use serde_json::json;
use tidegate_lab::lab::{PeerKeys, WIREGUARD_ENDPOINT, WireGuardGo};

use crate::common::wait_until;
use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};

/// A client of the old server.
struct Client {
    keys: PeerKeys,
    address: String,
    /// The `PresharedKey` line, or an empty string.
    preshared_line: String,
}

impl Client {
    fn new(number: usize) -> Client {
        let preshared_line = match number % 2 {
            0 => format!("PresharedKey = {}\n", PeerKeys::new().unwrap().private.reveal_base64()),
            _ => String::new(),
        };
        Client { keys: PeerKeys::new().unwrap(), address: format!("10.98.0.{}", number + 2), preshared_line }
    }

    /// Returns the file that the client used with the old server.
    fn config(&self, server: &PeerKeys) -> String {
        format!(
            "[Interface]\nPrivateKey = {}\nAddress = {}/32\nMTU = 1420\n\n[Peer]\nPublicKey = {}\n{}\
             Endpoint = {WIREGUARD_ENDPOINT}\nAllowedIPs = 10.81.2.0/24\n",
            self.keys.private.reveal_base64(),
            self.address,
            server.public,
            self.preshared_line
        )
    }
}

fn server_config(server: &PeerKeys, clients: &[Client]) -> String {
    let mut text = format!(
        "[Interface]\nAddress = 10.98.0.1/16\nListenPort = 51820\nPrivateKey = {}\n\
         PostUp = iptables -A FORWARD -i %i -j ACCEPT\n",
        server.private.reveal_base64()
    );
    for (number, Client { keys, address, preshared_line }) in clients.iter().enumerate() {
        text.push_str(&format!(
            "\n### Client user{number}\n[Peer]\nPublicKey = {}\n{preshared_line}AllowedIPs = {address}/32\n",
            keys.public
        ));
    }
    text
}

/// Fails if a client of the old server needs a new file, if a faulty file is partly imported, if the old
/// server's address is assigned again, or if removing one peer affects another.
#[lab_test]
fn imported_clients_connect_with_unchanged_files() {
    let fixture = WireGuardLab::start("wgimport", "");
    let (node, server) = (fixture.lab.member(1), &fixture.credentials.wireguard_keys);
    let clients: Vec<Client> = (0..50).map(Client::new).collect();
    let import = |text: &str| {
        let path = fixture.credentials.write_secret("wg0.conf", text).unwrap();
        let output = node.tidegate(&["gateway", "import", path.to_str().unwrap(), "--apply"]).unwrap();
        assert!(!format!("{output:?}").contains(&server.private.reveal_base64()));
        output
    };
    let config = server_config(server, &clients);
    assert_eq!(import(&config.replace("10.98.0.51/32", "10.98.0.0/24")).code, Some(2));
    assert_eq!(fixture.counter(1, "peers"), 0);
    let imported = import(&config);
    assert!(imported.success && imported.stderr.contains("`PostUp` is ignored"), "{imported:?}");
    wait_until("all peers are configured", || fixture.counter(1, "peers") == 50);

    let connected = [0_u8, 25, 49].map(|number| {
        let host = fixture.lab.add_vpn_client_host(&format!("user{number}"), 21 + number).unwrap();
        let config = clients[usize::from(number)].config(server);
        let process = WireGuardGo::start(host.netns(), &fixture.credentials.file_path("."), &config).unwrap();
        wait_until("the client reaches the server", || ping_once(host.netns(), &[SERVER_IP]));
        (process, host)
    });

    let public_key = PeerKeys::new().unwrap().public.to_string();
    let added = fixture.add_peer("new", &["--public-key", &public_key]);
    assert_eq!((&added["addresses"][0], &added["public_key"]), (&json!("10.98.0.52"), &json!(public_key)));

    assert!(node.json(&["gateway", "remove-peer", "user25"]).unwrap()["revision"].is_null());
    assert!(node.json(&["gateway", "remove-peer", "user25", "--apply"]).unwrap()["revision"].is_u64());
    wait_until("the removed peer is locked out", || !ping_once(connected[1].1.netns(), &[SERVER_IP]));
    wait_until("another peer keeps its tunnel", || ping_once(connected[0].1.netns(), &[SERVER_IP]));
    assert_eq!(node.tidegate(&["gateway", "remove-peer", "user25", "--apply"]).unwrap().code, Some(2));

    // Neither command may make an unconfirmed policy permanent.
    let exported = node.tidegate(&["policy", "export"]).unwrap().stdout;
    let trial = node.write_file("trial.toml", &(exported + "# trial\n")).unwrap();
    node.json(&["policy", "apply", trial.to_str().unwrap(), "--confirm-within", "1h"]).unwrap();
    assert_eq!(import(&config).code, Some(4));
    assert_eq!(node.tidegate(&["gateway", "remove-peer", "user0", "--apply"]).unwrap().code, Some(4));
}

/// Fails if the daemon does not report its default route, on which the choice of the endpoint depends.
#[lab_test]
fn port_list_marks_the_default_route() {
    let fixture = WireGuardLab::start("wguplink", "");
    let node = fixture.lab.member(1);
    for (gateway, expected) in [("10.81.1.10", "outside"), (SERVER_IP, "inside")] {
        node.netns().ip(&format!("route replace default via {gateway}")).unwrap();
        wait_until("only the uplink is marked", || {
            let list = node.get("/v1/ports").unwrap();
            let ports = list["ports"].as_array().unwrap();
            ports.iter().all(|port| (port["has_default_route"] == true) == (port["name"] == expected))
        });
    }
}
