//! Traffic between WireGuard peers and the node's own programs.

use std::net::{TcpListener, TcpStream};

use tidegate_lab::sys::Netns;

use crate::common::wireguard::{WireGuardLab, ping_once};
use crate::common::{ATTEMPT_TIMEOUT, wait_until};

fn can_connect(from: &Netns, to: &str) -> bool {
    from.run(|| TcpStream::connect_timeout(&to.parse().unwrap(), ATTEMPT_TIMEOUT).is_ok()).unwrap()
}

fn listen(netns: &Netns, port: u16) -> TcpListener {
    netns.run(|| TcpListener::bind(("::", port)).unwrap()).unwrap()
}

#[lab_test]
fn peers_reach_only_listed_services() {
    let fixture = WireGuardLab::start("wgsvc", "");
    let (peer, active) = (fixture.connect_peer("ann", 21), fixture.active_node());
    let member = fixture.lab.member(active);
    let _listeners = [22, 23].map(|port| listen(&member.netns(), port));
    let (ssh, telnet) = (format!("10.81.2.{active}:22"), format!("10.81.2.{active}:23"));
    let explain = || member.tidegate(&["explain", "tcp", &peer.address, &ssh]).unwrap().stdout;
    assert!(!can_connect(peer.netns(), &ssh), "a zone without `services` is closed");
    assert!(explain().contains("no entry in the `services` list of zone tunnel"), "{}", explain());
    wait_until("the refusal is counted", || member.drop_count("service").unwrap() > 0);

    let open_zone = "name = \"tunnel\"\nservices = [\"ssh\", \"ping\"]";
    fixture.edit_policy(|policy| policy.replace("name = \"tunnel\"", open_zone)).unwrap();
    wait_until("SSH is reachable", || can_connect(peer.netns(), &ssh));
    wait_until("SSH is reachable over IPv6", || can_connect(peer.netns(), &format!("[fd81:2::{active}]:22")));
    assert!(explain().contains("allowed by `ssh`"), "{}", explain());
    assert!(!can_connect(peer.netns(), &telnet));
    wait_until("fragments pass", || ping_once(peer.netns(), &["-s", "3000", &format!("10.81.2.{active}")]));

    let connection = peer.netns().run(|| TcpStream::connect(&ssh).unwrap()).unwrap();
    wait_until("the node has accepted the connection", || {
        let port = format!(":{:04X} 01", connection.local_addr().unwrap().port());
        member.netns().read_proc_net("tcp6").unwrap().contains(&port)
    });
    let refusal = fixture.edit_policy(|policy| policy.replace(open_zone, "name = \"tunnel\"")).unwrap_err();
    assert!(refusal.contains("lock out"), "{refusal}");

    assert!(member.tidegate(&["block", &peer.address, "--yes"]).unwrap().success);
    wait_until("the blocked peer is refused", || !can_connect(peer.netns(), &ssh));
}

#[lab_test]
fn only_active_node_reaches_peers() {
    let fixture = WireGuardLab::start("wgown", "");
    let peer = fixture.connect_peer("ann", 21);
    let (active, standby) = (fixture.active_node(), 3 - fixture.active_node());
    let [first, second] = [active, standby].map(|number| fixture.lab.member(number).netns());
    let _listener = listen(peer.netns(), 514);
    let syslog = format!("{}:514", peer.address);
    let peer_v6 = peer.add_peer_output["addresses"][1].as_str().unwrap();
    wait_until("replies need no `services`", || {
        can_connect(&first, &syslog) && ping_once(&first, &[peer_v6])
    });
    wait_until("the standby refuses", || second.ip(&format!("route get {}", peer.address)).is_err());

    first.ip("link del tidegate0").unwrap();
    wait_until("the device is restored", || can_connect(&first, &syslog));

    fixture.lab.member(active).kill().unwrap();
    wait_until("the stopped node refuses", || first.ip(&format!("route get {}", peer.address)).is_err());
    wait_until("the new active node reaches the peer", || can_connect(&second, &syslog));
}

#[lab_test]
fn explain_reports_peers_without_a_tunnel() {
    let fixture = WireGuardLab::start("wgnever", "");
    let (connected, absent) = (fixture.connect_peer("ann", 21), fixture.add_peer("bob", &[]));
    let member = fixture.lab.member(fixture.active_node());
    let explain =
        |to: &str| member.tidegate(&["explain", "tcp", "10.81.2.10", &format!("{to}:22")]).unwrap().stdout;
    wait_until("the absent peer is reported", || {
        explain(absent["addresses"][0].as_str().unwrap()).contains("has never connected")
    });
    assert!(explain("10.98.7.7").contains("no WireGuard peer has the address"));
    wait_until("the connected peer is not reported", || !explain(&connected.address).contains("no_tunnel"));
}

mod both_hooks {
    use super::*;

    #[lab_test]
    fn virtual_service_answers_hosts_and_peers() {
        let fixture = WireGuardLab::start("wgvsvc", "");
        let (peer, member) = (fixture.connect_peer("ann", 21), fixture.lab.member(fixture.active_node()));
        let _listeners = [22, 23].map(|port| listen(&member.netns(), port));
        let service = "[[virtual_service]]\nname = 'login'\naddress = ['10.81.2.254', 'fd81:2::254']\napplication = 'tcp/2222'\nport = 22\n";
        let with_services = |policy: String, (zone, list)| {
            let name = format!("[[zone]]\nname = \"{zone}\"");
            policy
                .replace(&format!("{name}\nservices = [\"any\"]"), &name)
                .replace(&name, &format!("{name}\nservices = {list}"))
        };
        let lists = [("tunnel", "['ssh', 'telnet']"), ("outside", "['ping']")];
        fixture
            .edit_policy(|policy| lists.into_iter().fold(format!("{policy}\n{service}"), with_services))
            .unwrap();
        for address in ["10.81.2.254", "[fd81:2::254]"] {
            for client in [&fixture.lab.server(), peer.netns()] {
                wait_until("the service answers", || can_connect(client, &format!("{address}:2222")));
                assert!(!can_connect(client, &format!("{address}:23")), "an undeclared port is open");
            }
            assert!(
                !can_connect(&fixture.lab.client(), &format!("{address}:2222")),
                "the zone's services apply"
            );
        }
        let explained =
            member.tidegate(&["explain", "tcp", &peer.address, "10.81.2.254:2222"]).unwrap().stdout;
        assert!(
            explained.contains("virtual service login") && explained.contains("allowed by `ssh`"),
            "{explained}"
        );

        let _connection =
            fixture.lab.server().run(|| TcpStream::connect("10.81.2.254:2222").unwrap()).unwrap();
        let refusal = fixture.edit_policy(|policy| policy.replace(service, "")).unwrap_err();
        assert!(refusal.contains("lock out"), "{refusal}");
    }
}
