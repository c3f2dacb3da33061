//! Tests the XDP fast path with live flows (`docs/internals/fast-path.md`). Like the userspace engine, it
//! must fail closed, apply policy and route changes, and count every packet. `dataplane/xdp/tests/fastpath.rs`
//! tests which packets it forwards.

use std::net::UdpSocket;
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabSpec};
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{DuplexUdpFlow, UdpEcho, run_paced_churn};

use crate::common::background_traffic::{STREAM_PORT, wait_fastpath_traffic};
use crate::common::replication::{local_sessions, start_synced_cluster};
use crate::common::{TestLab, WAIT_TIMEOUT, set_server_link_mtu, sleep, start_lab, wait_until};

const SEND_INTERVAL: Duration = Duration::from_millis(1);
/// The XDP fast path stops forwarding at most this long after the daemon stalls.
const LEASE_DURATION: Duration = Duration::from_millis(100);
/// Longer than any packet takes to arrive.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// Builds a lab that uses the XDP fast path even if the rest of the suite does not.
fn fastpath_lab(test: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    start_lab(test, |spec| {
        spec.no_fastpath_reason = None;
        adjust(spec);
    })
}

fn start_offloaded_flow(lab: &TestLab) -> DuplexUdpFlow {
    // A faster flow saturates the emulated CPUs of `make vm-test`, and starves a daemon that is starting.
    let interval = 20 * SEND_INTERVAL;
    let udp_flow = DuplexUdpFlow::start(&lab.client(), &lab.server(), lab.server_v4(4000), interval).unwrap();
    wait_fastpath_traffic(lab, 1);
    udp_flow
}

/// Fails if fast path packets are missing from the session, interface or node counters.
#[lab_test]
fn every_fastpath_packet_is_counted() {
    const ROUNDS: u64 = 3_000;
    let lab = fastpath_lab("exact", |_| ());
    let server = lab.server_v4(4000);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let ports = || lab.get("/v1/ports").unwrap()["ports"].take();
    let before = ports();
    let exchanged = lab.client().run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(server)?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        (0..ROUNDS).try_for_each(|number| {
            socket.send(&number.to_be_bytes())?;
            socket.recv(&mut [0; 8]).map(drop)
        })
    });
    exchanged.unwrap().unwrap();
    let session = &lab.sessions(&["--protocol", "udp", "--destination-port", "4000"]).unwrap()[0];
    for direction in ["forward", "reply"] {
        // 20 bytes of IP header, 8 of UDP header and 8 of payload.
        assert_eq!(
            (&session[direction]["packets"], &session[direction]["bytes"]),
            (&ROUNDS.into(), &(36 * ROUNDS).into())
        );
    }
    wait_until("the node has counted them", || {
        let metrics = lab.metrics().unwrap();
        metrics.sum("tidegate_express_packets_total", &[]) > Some(1.9 * ROUNDS as f64)
            && metrics.sum("tidegate_forwarded_packets_total", &[]) >= Some(2.0 * ROUNDS as f64)
    });
    for (old, new) in before.as_array().unwrap().iter().zip(ports().as_array().unwrap()) {
        for counter in ["rx_packets", "tx_packets"] {
            let counted = new[counter].as_u64().unwrap() - old[counter].as_u64().unwrap();
            assert!((ROUNDS..ROUNDS + 50).contains(&counted), "{counter} of {}: {counted}", new["name"]);
        }
    }
}

/// Fails if the final ACKs and FINs of real connections need the userspace engine. Also fails if a close on
/// the XDP fast path is not replicated, which would leave the replica for minutes.
#[lab_test]
fn fastpath_close_is_replicated() {
    const CONNECTIONS: u64 = 200;
    let lab = start_synced_cluster("short", 2, |spec| spec.no_fastpath_reason = None);
    lab.route_via(1).unwrap();
    drop(start_offloaded_flow(&lab));
    let slow_path_packets = || {
        let metrics = lab.member(1).metrics().unwrap();
        let packets = |name| metrics.sum(name, &[]).unwrap() as u64;
        packets("tidegate_forwarded_packets_total") - packets("tidegate_express_packets_total")
    };
    let (before, plan) = (slow_path_packets(), lab.churn_spec(CONNECTIONS, 4, STREAM_PORT..STREAM_PORT + 1));
    let report = run_paced_churn(&lab.client(), &lab.server(), &plan, 500, &StopFlag::default()).unwrap();
    assert_eq!((report.completed, report.resets), (CONNECTIONS, 0), "{report:?}");
    for node in [1, 2] {
        wait_until(&format!("node{node} has let them go"), || {
            local_sessions(lab.member(node), &["--protocol", "tcp"]).is_empty()
        });
    }
    let slow_path_segments = slow_path_packets() - before;
    assert!(
        (2 * CONNECTIONS..3 * CONNECTIONS).contains(&slow_path_segments),
        "the engine forwarded {slow_path_segments} segments"
    );
}

/// Fails if an offloaded flow keeps stale forwarding state, such as an old MAC address or MTU.
#[lab_test]
fn offloaded_flows_track_mac_and_mtu_changes() {
    let lab = fastpath_lab("ways", |_| ());
    let (node, server) = (lab.node(), lab.server());
    server.set_sysctl("net/ipv4/conf/eth0/arp_notify", "1").unwrap();
    let (udp_flow, streams) = (
        start_offloaded_flow(&lab),
        lab.open_streams(lab.server_v4(STREAM_PORT), 5, Duration::from_millis(2)),
    );
    let assert_progress = |context: &str| {
        udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        wait_fastpath_traffic(&lab, 1);
    };
    server.ip("link set eth0 address 02:00:00:00:81:01").unwrap();
    assert_progress("another MAC of the server");
    node.ip("link set outside address 02:00:00:00:81:02").unwrap();
    lab.client().ip("neigh flush dev eth0").unwrap();
    assert_progress("another MAC of the node");
    set_server_link_mtu(&lab, 1280);
    assert_progress("a smaller MTU");
    assert_eq!(streams.describe_broken(), Vec::<String>::new());
}

/// Fails if batches of small frames are sent through AF_XDP instead of XDP batch transmit, if a frame is
/// truncated or mixed with another, if small frames overtake a large one, or if the last, partial batch is
/// not sent or is counted as lost.
#[lab_test]
fn small_frame_batches_arrive_intact_and_ordered() {
    let lab = fastpath_lab("small", |_| ());
    let (server_address, node) = (lab.server_v4(4000), lab.member(1));
    let server = lab.server().run(|| UdpSocket::bind(server_address).unwrap()).unwrap();
    tidegate_lab::traffic::enlarge_receive_buffer(&server).unwrap();
    server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let client = lab.client().run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    let mut buffer = [0; 1_500];
    // The server never replies, so the flow is not offloaded to the XDP fast path.
    client.send_to(b"neighbours", server_address).unwrap();
    server.recv(&mut buffer).unwrap();
    let devices = node.netns().ip("-o link show").unwrap();
    assert!(!devices.contains("trigger"), "other programs see its link: {devices}");
    // Frames of 42 to 256 bytes, and two of 257 bytes.
    let payload_len = |n: usize| if n % 300 == 299 { 215 } else { n % 215 };
    let datagrams: Vec<Vec<u8>> =
        (0..860).map(|n| (0..payload_len(n)).map(|at| (n + at) as u8).collect()).collect();
    // Queue the frames while the daemon is paused, so that the worker finds full batches.
    node.freeze().unwrap();
    wait_until("the signal has stopped every thread", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid().unwrap())).unwrap();
        threads.flatten().all(|thread| {
            std::fs::read_to_string(thread.path().join("status")).is_ok_and(|it| it.contains("T (stopped)"))
        })
    });
    datagrams
        .iter()
        .for_each(|datagram| assert_eq!(client.send_to(datagram, server_address).unwrap(), datagram.len()));
    node.thaw().unwrap();
    for (n, sent) in datagrams.iter().enumerate() {
        let length = server.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], sent, "datagram {n}");
    }
    let batch_tx_count = || {
        let ports = lab.get("/v1/ports").unwrap();
        ports["ports"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|it| it["kernel_counters"]["multiplied"].as_u64())
            .sum::<u64>()
    };
    wait_until("most of them have left by the multiplier", || batch_tx_count() > 430);
    assert!(batch_tx_count() < 860);
    assert_eq!(node.drop_count("port_transmit_full").unwrap(), 0);
}

mod both_hooks {
    use super::*;

    /// Fails if the XDP fast path outlives its daemon, so that datagrams sent after the lease expired still
    /// arrive.
    #[lab_test]
    fn fastpath_stops_when_daemon_hangs_or_dies() {
        let lab = fastpath_lab("lease", |_| ());
        let udp_flow = start_offloaded_flow(&lab);
        lab.member(1).freeze().unwrap();
        sleep(LEASE_DURATION);
        assert!(
            udp_flow.wait_for_progress(SILENCE_TIMEOUT).is_err(),
            "it forwards while its daemon stands still"
        );
        lab.member(1).thaw().unwrap();
        udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
        wait_fastpath_traffic(&lab, 1);
        lab.member(1).kill().unwrap();
        sleep(LEASE_DURATION);
        assert!(udp_flow.wait_for_progress(SILENCE_TIMEOUT).is_err(), "it forwards without its daemon");
        lab.member(1).start(&StopFlag::default()).unwrap();
        udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
        wait_fastpath_traffic(&lab, 1);
    }
}

mod smoke {
    use super::*;

    mod both_hooks {
        use super::*;

        /// Fails if a denied or cleared flow continues on the XDP fast path, or if a flow that the new policy still
        /// permits is ended.
        #[lab_test]
        fn new_policy_applies_to_offloaded_flows() {
            let lab = fastpath_lab("deny", |_| ());
            let (udp_flow, streams) = (
                start_offloaded_flow(&lab),
                lab.open_streams(lab.server_v4(STREAM_PORT), 5, Duration::from_millis(2)),
            );
            wait_fastpath_traffic(&lab, 1);
            let denying_policy = DEFAULT_POLICY.replacen(
                "[[rule]]",
                "[[rule]]\nname = \"no-pulse\"\nfrom = \"outside\"\nto = \"inside\"\nsource = [\"any\"]\n\
         destination = [\"any\"]\napplication = [\"pulse\"]\naction = \"deny\"\n\n[[rule]]",
                1,
            ) + "\n[[application]]\nname = \"pulse\"\nprotocol = \"udp\"\ndestination_port = 4000\n";
            let reload = |text: &str| {
                std::fs::write(&lab.member(1).plan().policy_path, text).unwrap();
                lab.json(&["policy", "reload"]).unwrap();
            };
            reload(&denying_policy);
            assert!(udp_flow.wait_for_progress(SILENCE_TIMEOUT).is_err(), "a denied flow goes on");
            streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
            reload(DEFAULT_POLICY);
            udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
            assert_eq!(streams.describe_broken(), Vec::<String>::new());
            wait_fastpath_traffic(&lab, 1);
            let session_id =
                || lab.sessions(&["--protocol", "udp"]).unwrap().first().map(|session| session["id"].clone());
            let before = session_id();
            lab.json(&["--yes", "session", "clear", "--protocol", "udp"]).unwrap();
            wait_until("the flow has another session", || {
                session_id().is_some_and(|now| Some(now) != before)
            });
            wait_fastpath_traffic(&lab, 1);
        }
    }
}

mod linux_6_3 {
    use super::*;

    /// Fails if frames are redirected to a veth peer that does not accept them, which would lose them all. Also
    /// fails if frames lost before the kernel reports that change are not counted.
    #[lab_test]
    fn peer_that_takes_no_frames_disables_fastpath() {
        let lab = fastpath_lab("deaf", |spec| spec.uses_tc = false);
        let ports = || lab.get("/v1/ports").unwrap()["ports"].take();
        let is_fastpath_enabled = |port: usize| ports()[port]["express"] == true;
        let set_gro = |host: &Netns, gro: &str| {
            assert!(run_in(Some(host), "ethtool", &["-K", "eth0", "gro", gro]).unwrap().success);
        };
        [lab.client(), lab.server()].iter().for_each(|host| set_gro(host, "off"));
        wait_until("both ports leave", || !is_fastpath_enabled(0) && !is_fastpath_enabled(1));
        assert_eq!(ports()[0]["xdp_mode"], "native");
        assert!(ports()[0]["no_express"].as_str().unwrap().contains("gro on"), "it says what helps");
        let udp_flow =
            DuplexUdpFlow::start(&lab.client(), &lab.server(), lab.server_v4(4000), SEND_INTERVAL).unwrap();
        sleep(SILENCE_TIMEOUT);
        assert_eq!(udp_flow.missing_counts(), [0, 0]);
        // With only one eligible interface, no packet can use the XDP fast path.
        set_gro(&lab.client(), "on");
        wait_until("the port takes part", || is_fastpath_enabled(0));
        assert_eq!(lab.metric_sum("tidegate_express_packets_total", &[]), 0);
        set_gro(&lab.server(), "on");
        wait_fastpath_traffic(&lab, 1);
        set_gro(&lab.server(), "off");
        wait_until("the port leaves", || !is_fastpath_enabled(1));
        udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
        let [lost, _] = udp_flow.missing_counts();
        let drops = lab.get("/v1/drops").unwrap()["reasons"].take();
        let counted = drops.as_array().unwrap().iter().find(|it| it["reason"] == "port_transmit_full");
        assert_eq!(counted.unwrap()["packets"], lost);
    }
}
