//! Tests multicast (J13) with real senders and group members on both sides of the nodes. `repl_takeover`
//! tests that a stream survives a node failure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::Netns;

use crate::common::raw::NO_PACKET_TIMEOUT;
use crate::common::{TestLab, sleep, start_lab, wait_for, wait_until};

const GROUP_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 1, 2, 3));
const GROUP_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, 0x123));
const PORT: u16 = 5_000;
/// This many datagrams fit in the socket buffer of a receiver that is not reading yet.
const DATAGRAM_COUNT: u32 = 200;

/// Returns `[[multicast]]` entries that forward both groups from `outside` to the interfaces in `egress_ports`.
pub(crate) fn multicast_config(egress_ports: &[&str]) -> String {
    let entry =
        |group| format!("\n[[multicast]]\ngroup = \"{group}\"\nin = \"outside\"\nout = {egress_ports:?}\n");
    entry(GROUP_V4) + &entry(GROUP_V6)
}

/// A UDP socket that has joined `group` on one interface of a host.
struct MulticastSocket {
    socket: UdpSocket,
    group: IpAddr,
}

impl MulticastSocket {
    fn open(netns: &Netns, interface: &str, group: IpAddr) -> MulticastSocket {
        let socket = netns.run(|| join_group(interface, group)).unwrap().unwrap();
        MulticastSocket { socket, group }
    }

    fn send(&self, number: u32) {
        self.socket.send_to(&number.to_be_bytes(), (self.group, PORT)).unwrap();
    }

    /// Returns the next received number, or `None` after a short timeout.
    fn receive(&self) -> Option<u32> {
        let mut datagram = [0; 4];
        self.socket.recv(&mut datagram).ok().map(|_| u32::from_be_bytes(datagram))
    }

    /// Reads until the socket is idle, and returns how many times each number arrived.
    fn receive_all(&self) -> BTreeMap<u32, u32> {
        let mut arrival_counts = BTreeMap::new();
        std::iter::from_fn(|| self.receive())
            .for_each(|number| *arrival_counts.entry(number).or_default() += 1);
        arrival_counts
    }
}

fn join_group(interface: &str, group: IpAddr) -> std::io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address((group, 0).into()), Type::DGRAM, Some(Protocol::UDP))?;
    let index = nix::net::if_::if_nametoindex(interface)?;
    tidegate_lab::traffic::enlarge_receive_buffer(&socket)?;
    socket.set_reuse_address(true)?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.set_read_timeout(Some(NO_PACKET_TIMEOUT))?;
    match group {
        IpAddr::V4(group) => {
            socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)).into())?;
            socket.join_multicast_v4_n(&group, &InterfaceIndexOrAddress::Index(index))?;
            socket.set_multicast_ttl_v4(8)?;
            socket.set_multicast_loop_v4(false)?;
        }
        IpAddr::V6(group) => {
            socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)).into())?;
            socket.join_multicast_v6(&group, index)?;
            socket.set_multicast_if_v6(index)?;
            socket.set_multicast_hops_v6(8)?;
            socket.set_multicast_loop_v6(false)?;
        }
    }
    Ok(socket.into())
}

/// Builds a single-node lab that forwards both groups to two interfaces towards the server.
fn two_leaf_lab(test: &str, policy: Option<String>) -> TestLab {
    let lab = start_lab(test, |spec| {
        // With two workers, a packet may arrive at the worker that does not own its template session.
        (spec.second_path, spec.queues, spec.policy) = (true, 2, policy);
        spec.extra_node_config = multicast_config(&["inside", "inside2"]);
    });
    // Disable reverse path filtering, because half of the packets arrive on an interface that is not the
    // server's route to the client.
    for interface in ["all", "eth0", "eth1"] {
        lab.server().set_sysctl(&format!("net/ipv4/conf/{interface}/rp_filter"), "0").unwrap();
    }
    lab
}

pub(crate) fn template_session(member: LabMember<'_>) -> Value {
    let sessions = member.sessions(&["--protocol", "udp", "--destination-port", &PORT.to_string()]).unwrap();
    assert_eq!(sessions.len(), 1, "{sessions:?}");
    sessions[0].clone()
}

/// Fails if an outgoing interface (leaf) misses or duplicates a packet, if the leaves are not listed with
/// their template session, or if a clear leaves anything behind.
#[lab_test]
fn j13_both_leaves_get_every_packet_once() {
    let lab = two_leaf_lab("mcast", None);
    let link = |port: &str| lab.node().ip(&format!("-d link show {port}")).unwrap();
    // The node sets the flag just after it reports its ports as open.
    wait_until("the incoming interface receives all groups", || link("outside").contains("allmulti 1"));
    assert!(link("inside").contains("allmulti 0"), "an outgoing interface receives all groups");
    let each_once: BTreeMap<u32, u32> = (0..DATAGRAM_COUNT).map(|number| (number, 1)).collect();
    for group in [GROUP_V4, GROUP_V6] {
        let sender = MulticastSocket::open(&lab.client(), "eth0", group);
        let receivers =
            ["eth0", "eth1"].map(|interface| MulticastSocket::open(&lab.server(), interface, group));
        (0..DATAGRAM_COUNT).for_each(|number| sender.send(number));
        for (receiver, port) in receivers.iter().zip(["inside", "inside2"]) {
            assert_eq!(receiver.receive_all(), each_once, "{group} by {port}");
        }
        let session = template_session(lab.member(1));
        let leaves = session["leaves"].as_array().unwrap_or_else(|| panic!("no leaves: {session}"));
        let shown: Vec<_> = leaves.iter().map(|leaf| (&leaf["port"], &leaf["timeout_s"])).collect();
        assert_eq!(shown, [(&"inside".into(), &(-1).into()), (&"inside2".into(), &(-1).into())]);
        assert_eq!(session["forward"]["packets"], DATAGRAM_COUNT, "{session}");
        let summary = lab.get("/v1/sessions/summary").unwrap();
        assert_eq!((&summary["multicast"], &summary["unicast"]), (&1.into(), &0.into()), "{summary}");
        let id = session["id"].as_str().unwrap();
        let text = lab.tidegate(&["session", "show", id]).unwrap().stdout;
        assert!(text.contains("2 outgoing interfaces") && text.contains("timeout -1"), "{text}");
        let table = lab.tidegate(&["session", "list"]).unwrap().stdout;
        assert!(table.contains("leaf inside2"), "{table}");
        lab.tidegate(&["session", "clear", "--yes", "--id", id]).unwrap();
        assert!(lab.sessions(&[]).unwrap().is_empty(), "the leaves went with their template");
    }
}

/// Fails if the template session does not use the application's timeout, if a rule's `session_ttl` affects
/// it, or if its remaining time does not count down.
#[lab_test]
fn j13_template_session_uses_application_timeout() {
    let application = "[[application]]\nname = \"stream\"\nprotocol = \"udp\"\ndestination_port = 5000\ninactivity_timeout = 500\n";
    let policy =
        DEFAULT_POLICY.replace("application = \"any\"", "application = \"stream\"\nsession_ttl = 900");
    let lab = two_leaf_lab("mcast-ttl", Some(policy + "\n" + application));
    MulticastSocket::open(&lab.client(), "eth0", GROUP_V4).send(1);
    let remaining = || template_session(lab.member(1))["remaining_s"].as_f64().unwrap();
    wait_until("the stream begins", || !lab.sessions(&[]).unwrap().is_empty());
    assert_eq!(template_session(lab.member(1))["timeout_s"], 500.0);
    let first = remaining();
    assert!(first <= 500.0, "{first}");
    wait_until("it counts down", || remaining() < first);
}

/// Fails if a packet from the wrong ingress interface is forwarded, or is dropped under a different reason.
#[lab_test]
fn j13_wrong_ingress_interface_is_dropped() {
    let lab = two_leaf_lab("mcast-port", None);
    let (outside, inside) = (
        MulticastSocket::open(&lab.client(), "eth0", GROUP_V4),
        MulticastSocket::open(&lab.server(), "eth0", GROUP_V4),
    );
    let second = MulticastSocket::open(&lab.server(), "eth1", GROUP_V4);
    let before = lab.drop_count("multicast_wrong_port").unwrap();
    (0..10).for_each(|number| inside.send(number));
    wait_until("all are dropped", || lab.drop_count("multicast_wrong_port").unwrap() == before + 10);
    assert!(outside.receive_all().is_empty() && second.receive_all().is_empty());
    outside.send(77);
    assert_eq!((inside.receive(), second.receive()), (Some(77), Some(77)), "the right way is open");
}

/// A numbered multicast stream from the client to the server, for tests that kill and restart nodes.
pub(crate) struct MulticastStream {
    sent: Arc<AtomicU32>,
    should_stop: Arc<AtomicBool>,
    receiver: MulticastSocket,
    /// Arrival count of each sequence number.
    arrival_counts: BTreeMap<u32, u32>,
}

impl MulticastStream {
    /// Starts the stream. The nodes must be configured with [`multicast_config`] for the interface `inside`.
    pub(crate) fn start(lab: &TestLab) -> MulticastStream {
        let sender = MulticastSocket::open(&lab.client(), "eth0", GROUP_V4);
        let receiver = MulticastSocket::open(&lab.server(), "eth0", GROUP_V4);
        let (sent, should_stop) = (Arc::<AtomicU32>::default(), Arc::<AtomicBool>::default());
        let (number, stop) = (sent.clone(), should_stop.clone());
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                sender.send(number.fetch_add(1, Ordering::Relaxed));
                sleep(Duration::from_millis(2));
            }
        });
        MulticastStream { sent, should_stop, receiver, arrival_counts: BTreeMap::new() }
    }

    /// Asserts that the stream makes progress and has no duplicates, which would mean that two nodes forward
    /// it.
    pub(crate) fn assert_progress(&mut self, context: &str) {
        let goal = self.sent.load(Ordering::Relaxed) + 200;
        wait_for(&format!("the multicast stream goes on: {context}"), || {
            std::iter::from_fn(|| self.receiver.receive())
                .inspect(|number| *self.arrival_counts.entry(*number).or_default() += 1)
                .find(|number| *number > goal)
        });
        let duplicates: Vec<_> = self.arrival_counts.iter().filter(|(_, count)| **count > 1).collect();
        assert!(duplicates.is_empty(), "{context}: came more than once: {duplicates:?}");
    }
}

impl Drop for MulticastStream {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}
