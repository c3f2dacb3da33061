//! Tests jumbo frames between real stacks. Requires multi-buffer AF_XDP sockets (Linux 6.6).

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tidegate_lab::lab::{DEFAULT_POLICY, LabSpec, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{HttpServer, UdpEcho, fetch, write_random_file};

use crate::capture::read_frames;
use crate::common::cluster::start_cluster;
use crate::common::fragments::{check_echo, connect_udp_client};
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, rx_packets, set_server_link_mtu, start_lab, wait_until};

const JUMBO_MTU: u32 = 9_000;
/// The size of a download. It exceeds the socket buffers of both hosts.
const FILE_BYTES: u64 = 24_000_001;

/// A redundancy group that gives a single node a public IPv4 address.
const PUBLIC_ADDRESS_TOML: &str = "\n[[group]]\nid = 1\naddresses = { inside = \"10.81.2.254\" }\n";
/// Translates the client's IPv4 address and IPv6 prefix.
const NAT_TOML: &str = r#"
[[source_nat]]
name = "office"
from = "outside"
address = "group"

[[static_nat]]
name = "office6"
zone = "inside"
outside = "2001:db8:1::/48"
inside = "fd81:1::/48"
"#;

fn start_jumbo_lab(test: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    start_lab(test, |spec| {
        spec.mtu = JUMBO_MTU;
        adjust(spec);
    })
}

/// Starts a lab with two workers, in which only translated packets get a reply.
fn start_nat_lab(test: &str) -> TestLab {
    let policy = format!("{DEFAULT_POLICY}{PUBLIC_ADDRESS_TOML}{NAT_TOML}");
    let lab = start_jumbo_lab(test, |spec| (spec.policy, spec.queues) = (Some(policy), 2));
    block_untranslated_replies(&lab);
    lab
}

fn block_untranslated_replies(lab: &TestLab) {
    lab.server().ip("-4 route add blackhole 10.81.1.0/24").unwrap();
    lab.server().ip("-6 route add blackhole fd81:1::/64").unwrap();
}

/// Sends one ping from the client and returns the output. `pmtu_mode` is the value of ping's `-M` option.
fn ping(lab: &TestLab, address: &str, payload_bytes: u32, pmtu_mode: &str) -> String {
    let size = payload_bytes.to_string();
    let arguments = ["-n", "-c", "1", "-W", "1", "-M", pmtu_mode, "-s", &size, address];
    let output = run_in(Some(&lab.client()), "ping", &arguments).unwrap();
    format!("{}{}", output.stdout, output.stderr)
}

/// Waits until unfragmented pings of `mtu` bytes get a reply over IPv4 and IPv6.
fn wait_full_size_pings(lab: &TestLab, mtu: u32) {
    let server = &lab.plan().server;
    for (address, payload_bytes) in [(&server.ipv4, mtu - 28), (&server.ipv6, mtu - 48)] {
        wait_until(&format!("{address} answers a ping of {payload_bytes} bytes"), || {
            let output = ping(lab, address, payload_bytes, "do");
            assert!(!output.contains("wrong data") && !output.contains("BAD CHECKSUM"), "{output}");
            output.contains(" 1 received")
        });
    }
}

fn http_addresses(lab: &TestLab) -> [SocketAddr; 2] {
    [lab.server_v4(8080), lab.server_v6(8080)]
}

/// Serves a random file over IPv4 and IPv6. Returns the servers and the file's SHA-256.
fn serve_file(lab: &TestLab) -> ([HttpServer; 2], String) {
    let path = lab.member(1).write_file("download", "").unwrap();
    let hash = write_random_file(&path, FILE_BYTES, 7).unwrap();
    (http_addresses(lab).map(|address| HttpServer::start(&lab.server(), address, &path).unwrap()), hash)
}

/// Asserts that downloads over IPv4 and IPv6 arrive intact, and in jumbo frames.
fn assert_downloads_pass(lab: &TestLab) {
    let (_servers, hash) = serve_file(lab);
    for address in http_addresses(lab) {
        let packets_before = rx_packets(&lab.client(), "eth0");
        let download = fetch(&lab.client(), address, &StopFlag::default(), |_| ()).unwrap();
        assert_eq!(download, (FILE_BYTES, hash.clone()), "{address}");
        let packets = rx_packets(&lab.client(), "eth0") - packets_before;
        assert!(packets < FILE_BYTES / 2_000, "{address}: the file took {packets} packets");
    }
}

fn xdp_modes(lab: &TestLab) -> [serde_json::Value; 2] {
    let ports = lab.get("/v1/ports").unwrap();
    [0, 1].map(|index| ports["ports"][index]["xdp_mode"].clone())
}

/// Fails if jumbo frames are dropped or corrupted.
#[lab_test]
fn pings_and_downloads_pass() {
    for reason in [Some("the workers must forward jumbo frames too"), None] {
        let lab = start_jumbo_lab("jumbo", |spec| spec.no_fastpath_reason = reason);
        assert_eq!(xdp_modes(&lab), [if lab.spec().uses_tc { "tc" } else { "native" }; 2]);
        wait_full_size_pings(&lab, JUMBO_MTU);
        assert_downloads_pass(&lab);
        assert_eq!(lab.drop_count("port_too_large").unwrap(), 0);
        let status = lab.tidegate(&["status"]).unwrap();
        assert_eq!(status.code, Some(0), "{}", status.stdout);
    }
}

/// Fails if jumbo segments need the engine, or do so after a loss. The hosts leave their checksums to the NIC at first, and
/// then complete them.
#[lab_test]
fn lossy_downloads_keep_the_fast_path() {
    let lab = start_jumbo_lab("jumboloss", |spec| spec.no_fastpath_reason = None);
    wait_full_size_pings(&lab, JUMBO_MTU);
    let run = |host: &Netns, program: &str, arguments: &[&str]| {
        let output = run_in(Some(host), program, arguments).unwrap();
        assert!(output.success, "{}", output.stderr);
    };
    let loss = "table inet loss { chain input { type filter hook input priority 0; \
        meta length > 8000 numgen inc mod 100 0 drop; }; }";
    run(&lab.client(), "nft", &[loss]);
    let packets = |path: &str| lab.metric_sum(&format!("tidegate_{path}_packets_total"), &[]);
    for offload in ["on", "off"] {
        run(&lab.server(), "ethtool", &["-K", "eth0", "tx", offload]);
        let before = packets("express");
        assert_downloads_pass(&lab);
        wait_until("the segments are counted", || packets("express") > before + 2 * FILE_BYTES / 9_000);
        assert!(packets("forwarded") < packets("express") * 21 / 20, "checksum offload {offload}");
    }
}

/// Fails if NAT or the handover between workers corrupts a jumbo frame.
#[lab_test]
fn pings_and_downloads_pass_with_nat() {
    let lab = start_nat_lab("jumbonat");
    wait_full_size_pings(&lab, JUMBO_MTU);
    assert_downloads_pass(&lab);
}

/// Fails if fragments that are jumbo frames themselves are lost or mistranslated.
#[lab_test]
fn jumbo_fragments_pass_with_nat() {
    let lab = start_nat_lab("jumbofrag");
    wait_full_size_pings(&lab, JUMBO_MTU);
    for server in [lab.server_v4(7), lab.server_v6(7)] {
        let _echo = UdpEcho::start(&lab.server(), server).unwrap();
        let first_port = if server.is_ipv4() { 20_000 } else { 20_100 };
        for port in first_port..first_port + 8 {
            let socket = connect_udp_client(&lab, server, port);
            for length in [10, 3_000, 8_952, 8_973, 20_000, 65_507] {
                check_echo(&socket, length).unwrap();
            }
        }
    }
}

/// Fails if a jumbo packet that does not fit the egress interface is neither fragmented nor answered with the
/// path MTU.
#[lab_test]
fn jumbo_packets_meet_standard_mtu() {
    let lab = start_jumbo_lab("jumbostd", |_| ());
    let server = &lab.plan().server;
    // Lower the peer's MTU first, because a veth refuses a single-buffer program while its peer's is large.
    lab.server().ip("link set eth0 mtu 1500").unwrap();
    set_server_link_mtu(&lab, 1_500);
    wait_until("a ping is fragmented", || ping(&lab, &server.ipv4, 8_972, "dont").contains(" 1 received"));
    wait_until("the IPv4 path MTU", || ping(&lab, &server.ipv4, 8_972, "do").contains("mtu = 1500"));
    wait_until("the IPv6 path MTU", || ping(&lab, &server.ipv6, 8_952, "do").contains("mtu=1500"));
}

/// Fails if an MTU above the supported maximum loses packets without notifying the sender and the operator.
#[lab_test]
fn mtu_above_maximum_is_limited() {
    let lab = start_jumbo_lab("jumbomax", |spec| spec.mtu = 12_000);
    let server = &lab.plan().server;
    wait_full_size_pings(&lab, 9_216);
    // The hosts have not learned the path MTU yet.
    assert_downloads_pass(&lab);
    wait_until("the IPv4 path MTU", || ping(&lab, &server.ipv4, 11_000, "do").contains("mtu = 9216"));
    wait_until("the IPv6 path MTU", || ping(&lab, &server.ipv6, 11_000, "do").contains("mtu=9216"));
    let status = lab.tidegate(&["status"]).unwrap().stdout;
    assert!(status.contains("9216") && status.contains("dropped"), "{status}");
}

/// Fails if a capture truncates jumbo frames or leaves them out.
#[lab_test]
fn capture_records_whole_frames() {
    let lab = start_jumbo_lab("jumbocap", |_| ());
    wait_full_size_pings(&lab, JUMBO_MTU);
    let path = lab.member(1).write_file("jumbo.pcapng", "").unwrap();
    let file = path.to_str().unwrap();
    let arguments = ["--yes", "session", "capture", "--protocol", "icmp", "--for", "2s", "-w", file];
    wait_until("a ping is captured", || {
        let mut command = lab.member(1).command(&arguments).unwrap();
        let mut capture = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        while capture.try_wait().unwrap().is_none() {
            ping(&lab, &lab.plan().server.ipv4, 8_972, "do");
        }
        capture.wait().unwrap();
        !read_frames(&path).is_empty()
    });
    for frame in read_frames(&path) {
        assert_eq!((frame.original_len, frame.data.len()), (9_014, 9_014));
        // After its timestamp, ping fills the payload with each byte's offset.
        let mut payload = frame.data[42..].iter().enumerate().skip(16);
        assert!(payload.all(|(offset, byte)| *byte == offset as u8));
    }
}

/// Fails if TC mode loses jumbo frames, or the GSO packets that consist of jumbo segments.
#[lab_test]
fn tcp_passes_in_tc_mode() {
    let mut lab = start_jumbo_lab("jumbogen", |spec| (spec.queues, spec.workers) = (2, Some(1)));
    lab.daemon().unwrap().terminate().unwrap();
    // A veth refuses native XDP if it has fewer receive queues than its peer has transmit queues.
    for interface in ["outside", "inside"] {
        lab.node().ip(&format!("link set dev {interface} xdp off")).unwrap();
        let output = run_in(Some(&lab.node()), "ethtool", &["-L", interface, "rx", "1"]).unwrap();
        assert!(output.success, "{}", output.stderr);
    }
    lab.restart_daemon(&StopFlag::default()).unwrap();
    assert_eq!(xdp_modes(&lab), ["tc"; 2]);
    wait_full_size_pings(&lab, JUMBO_MTU);
    assert_downloads_pass(&lab);
    assert_eq!(lab.drop_count("port_too_large").unwrap(), 0);
}

mod smoke {
    use super::*;

    /// Fails if translated downloads break when the active node dies, or if the standby drops jumbo frames.
    #[lab_test]
    fn downloads_survive_failover() {
        let lab = start_cluster("jumboha", 2, true, |spec| {
            (spec.mtu, spec.routing) = (JUMBO_MTU, Routing::Virtual);
            spec.policy = Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{NAT_TOML}"));
        });
        block_untranslated_replies(&lab);
        wait_in_sync(&lab);
        make_active(&lab, 1);
        wait_full_size_pings(&lab, JUMBO_MTU);
        let (_servers, hash) = serve_file(&lab);
        let (client, is_node_dead) = (&lab.client(), &AtomicBool::new(false));
        std::thread::scope(|scope| {
            // Each download pauses after its first megabyte, so that it cannot finish before the failover.
            let downloads = http_addresses(&lab).map(|address| {
                let (paused_sender, paused_receiver) = std::sync::mpsc::channel();
                let download = scope.spawn(move || {
                    fetch(client, address, &StopFlag::default(), move |received_bytes| {
                        if received_bytes > 1_000_000 && !is_node_dead.load(Relaxed) {
                            paused_sender.send(()).unwrap();
                            wait_until("the active node is killed", || is_node_dead.load(Relaxed));
                        }
                    })
                    .unwrap()
                });
                paused_receiver.recv().expect("the download starts");
                download
            });
            wait_in_sync(&lab);
            lab.member(1).kill().unwrap();
            is_node_dead.store(true, Relaxed);
            for download in downloads {
                assert_eq!(download.join().unwrap(), (FILE_BYTES, hash.clone()));
            }
        });
        wait_full_size_pings(&lab, JUMBO_MTU);
    }
}
