//! Tests the CLI commands that show forwarded and dropped packets.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use etherparse::{LaxSlicedPacket, TransportSlice};
use pcap_file::pcapng::blocks::enhanced_packet::EnhancedPacketOption;
use pcap_file::pcapng::blocks::interface_description::InterfaceDescriptionOption;
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::{Block, PcapNgReader};
use serde_json::{Value, json};
use tidegate_lab::lab::{LabMember, Routing};
use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::{UdpEcho, connect};

use crate::common::background_traffic::wait_offloaded_if_enabled;
use crate::common::cluster::start_cluster;
use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::{WAIT_TIMEOUT, send_sigint, sleep, wait_for, wait_until};

/// A CLI command that runs until it is interrupted. Dropping it kills the process.
struct BackgroundCommand {
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl BackgroundCommand {
    /// Starts the command and waits until its output contains `ready_text`.
    fn start(member: LabMember<'_>, name: &str, arguments: &[&str], ready_text: &str) -> BackgroundCommand {
        let [stdout, stderr] =
            ["out", "err"].map(|extension| member.write_file(&format!("{name}.{extension}"), "").unwrap());
        let mut command = member.command(&[&["-o", "json", "--yes"], arguments].concat()).unwrap();
        command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
        let running = BackgroundCommand { child: command.spawn().unwrap(), stdout, stderr };
        wait_until(ready_text, || running.output().contains(ready_text));
        running
    }

    fn output(&self) -> String {
        [&self.stdout, &self.stderr].map(|file| std::fs::read_to_string(file).unwrap()).concat()
    }

    /// Waits for the command to exit, and returns its exit code and JSON output.
    fn wait_for_exit(mut self) -> (Option<i32>, Value) {
        let code = wait_for("it ends", || self.child.try_wait().unwrap()).code();
        let json_output = serde_json::from_reader(File::open(&self.stdout).unwrap());
        (code, json_output.unwrap_or_else(|_| panic!("{}", self.output())))
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A frame read from a pcapng file.
pub(crate) struct CapturedFrame {
    interface: String,
    comment: String,
    pub(crate) original_len: u32,
    pub(crate) data: Vec<u8>,
}

/// Returns the frames written to the file so far.
pub(crate) fn read_frames(path: &Path) -> Vec<CapturedFrame> {
    let Ok(mut reader) = PcapNgReader::new(File::open(path).unwrap()) else { return Vec::new() };
    let (mut interfaces, mut captured) = (Vec::new(), Vec::new());
    while let Some(Ok((block, _))) = reader.next_block() {
        match block {
            Block::InterfaceDescription(it) => match &it.options[0] {
                InterfaceDescriptionOption::IfName(name) => interfaces.push(name.to_string()),
                other => panic!("no name: {other:?}"),
            },
            Block::EnhancedPacket(it) => {
                let Some(EnhancedPacketOption::Common(CommonOption::Comment(comment))) = it.options.last()
                else {
                    panic!("no comment: {it:?}")
                };
                let (interface, comment) =
                    (interfaces[it.interface_id as usize].clone(), comment.to_string());
                captured.push(CapturedFrame {
                    interface,
                    comment,
                    original_len: it.original_len,
                    data: it.data.to_vec(),
                });
            }
            _ => {}
        }
    }
    captured
}

impl CapturedFrame {
    /// Returns the sequence range of the TCP payload, and the acknowledgement number.
    fn seq_range_and_ack(&self) -> (Range<u32>, u32) {
        let Some(TransportSlice::Tcp(tcp)) = LaxSlicedPacket::from_ethernet(&self.data).unwrap().transport
        else {
            panic!("not TCP: {}", self.comment)
        };
        let payload_len = self.original_len - (14 + 20 + tcp.header_len()) as u32;
        (tcp.sequence_number()..tcp.sequence_number().wrapping_add(payload_len), tcp.acknowledgment_number())
    }
}

/// Sets a flag on drop, even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Fails if a captured session stays on or returns to the XDP fast path, if only the queried node captures,
/// if the capture ends or hangs when a node dies, or if the two nodes' packets are out of order.
#[lab_test]
fn capture_survives_death_of_forwarding_node() {
    let lab = start_cluster("capture", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let address = lab.server_v4(8080);
    let listener = lab.server().run(|| TcpListener::bind(address)).unwrap().unwrap();
    let mut download = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
    let (mut server_stream, _) = listener.accept().unwrap();
    server_stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    download.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let active_node = lab.member(1).json(&["group", "list"]).unwrap()["groups"][0]["holder"].take();
    let [victim, queried_node] =
        if active_node == "node1" { [1, 2] } else { [2, 1] }.map(|number| lab.member(number));
    // Debian's AppArmor profile for tcpdump allows this extension, but not `.pcapng`.
    let path = queried_node.write_file("download.pcap", "").unwrap();
    let (is_done, received) = (AtomicBool::new(false), AtomicU64::new(0));
    let (code, report) = std::thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Relaxed) && server_stream.write_all(&[7; 2_000]).is_ok() {
                sleep(Duration::from_millis(5));
            }
            drop(server_stream);
        });
        scope.spawn(|| {
            while let Ok(bytes @ 1..) = download.read(&mut [0; 1 << 16]) {
                received.fetch_add(bytes as u64, Relaxed);
            }
        });
        wait_offloaded_if_enabled(&lab, victim.number());
        let id = wait_for("the other node has the session", || {
            queried_node.sessions(&["--local", "--destination-port", "8080"]).unwrap().first()?["id"]
                .as_str()
                .map(str::to_owned)
        });
        let arguments =
            ["session", "capture", &id, "--for", "10m", "--snaplen", "96", "-w", path.to_str().unwrap()];
        let capture = BackgroundCommand::start(queried_node, "capture", &arguments, "capturing on");
        let wait_for_frames_from = |node: LabMember<'_>| {
            wait_until("the file has its frames", || {
                sleep(Duration::from_millis(200));
                read_frames(&path).iter().filter(|it| it.interface.starts_with(node.name())).count() > 1_000
            });
        };
        wait_for_frames_from(victim);
        victim.kill().unwrap();
        wait_for_frames_from(queried_node);
        wait_until("the node is said to be lost", || capture.output().contains(" is unreachable: "));
        send_sigint(&capture.child);
        let result = capture.wait_for_exit();
        // After the capture, the session returns to the XDP fast path.
        wait_offloaded_if_enabled(&lab, queried_node.number());
        result
    });
    assert_eq!((code, &report["ended_by"]), (Some(5), &json!("interrupted")), "{report}");
    let [victim_report, survivor_report] = [victim, queried_node].map(|node| &report["nodes"][node.name()]);
    assert!(
        victim_report["unheard"].is_string() && victim_report["clock_error_us"].as_u64() > Some(0),
        "{report}"
    );
    assert_eq!([&victim_report["left_out"], &survivor_report["left_out"]], [0, 0], "{report}");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let captured = read_frames(&path);
    let tcpdump = run_in(None, "tcpdump", &["-n", "-Z", "root", "-r", path.to_str().unwrap()]).unwrap();
    assert!(tcpdump.success && tcpdump.stdout.lines().count() == captured.len(), "{}", tcpdump.stderr);
    assert_eq!(report["frames"], captured.len());

    let takeover_index =
        captured.iter().position(|it| it.interface.starts_with(queried_node.name())).unwrap();
    assert!(
        captured[takeover_index..].iter().all(|it| it.interface.starts_with(queried_node.name())),
        "the dead node is later"
    );
    let is_on_outside = |it: &&CapturedFrame| it.interface.ends_with(":outside");
    let ranges_to_client = |frames: &[CapturedFrame]| -> Vec<Range<u32>> {
        frames
            .iter()
            .filter(is_on_outside)
            .filter(|it| it.comment.starts_with("sent, came by inside"))
            .map(|it| it.seq_range_and_ack().0)
            .collect()
    };
    let (before, after) =
        (ranges_to_client(&captured[..takeover_index]), ranges_to_client(&captured[takeover_index..]));
    let from_client = captured[takeover_index..]
        .iter()
        .filter(is_on_outside)
        .find(|it| it.comment.starts_with("forwarded to inside"));
    // The last frames that the dead node captured were lost with it, so check from the first ACK after the
    // takeover.
    let resumed_seq = from_client.unwrap().seq_range_and_ack().1;
    for (segments, first_seq) in [(&before, before[0].start), (&after, resumed_seq)] {
        let relative_seq = |seq: u32| seq.wrapping_sub(first_seq) as i32;
        let mut sorted: Vec<_> =
            segments.iter().map(|it| (relative_seq(it.start), relative_seq(it.end))).collect();
        sorted.sort_unstable();
        let covered = sorted.iter().fold(0, |covered, (start, end)| {
            assert!(*start <= covered, "bytes {covered} to {start} are missing");
            covered.max(*end)
        });
        assert!(covered > 50_000 && (covered as u64) < received.load(Relaxed), "{covered}");
    }
}

/// Fails if only the queried node reports drops, if a drop does not name its rule, if filters or limits are
/// ignored, or if replicas are counted twice.
#[lab_test]
fn drops_and_top_include_other_nodes() {
    let lab = start_synced_cluster("drops", 2, |spec| spec.routing = Routing::Single);
    let (queried_node, client) = (lab.member(2), &*lab.plan().client.ipv4);
    let (echo, denied) = (lab.server_v4(4000), lab.server_v4(9));
    let _echo = UdpEcho::start(&lab.server(), echo).unwrap();
    wait_until("three flows are answered", || lab.count_answered_flows(echo, 5000..5003) == 3);
    let socket = lab.client().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let rule = "outside/inside/no-discard";

    let drops = BackgroundCommand::start(
        queried_node,
        "drops",
        &["drops", "--follow", "--destination-port", "9"],
        "watching",
    );
    let path = queried_node.write_file("denied.pcapng", "").unwrap();
    let file = path.to_str().unwrap();
    let arguments =
        ["session", "capture", "--policy", "no-discard", "--for", "10m", "--max-size", "1", "-w", file];
    let mut capture = BackgroundCommand::start(queried_node, "capture", &arguments, "capturing on");
    socket.send_to(b"no route", "172.16.9.9:53").unwrap();
    wait_until("the file is full", || {
        (0..50).for_each(|_| drop(socket.send_to(&[0; 1_400], denied)));
        capture.child.try_wait().unwrap().is_some()
    });
    assert_eq!(capture.wait_for_exit().1["ended_by"], "size");
    assert!((990_000..1_001_000).contains(&path.metadata().unwrap().len()));
    let comment = format!("dropped: policy_deny; rule {rule}");
    assert!(read_frames(&path).iter().all(|it| it.interface == "node1:outside" && it.comment == comment));
    let drop_events = wait_for("repeats are told together", || {
        let lines: Vec<Value> = drops.output().lines().skip(1).filter_map(|it| it.parse().ok()).collect();
        lines.iter().any(|it| it["packets"].as_u64() > Some(1)).then_some(lines)
    });
    for line in &drop_events {
        let found = ["event", "node", "reason", "rule", "source", "to_zone"].map(|key| &line[key]);
        assert_eq!(found, ["dropped", "node1", "policy_deny", rule, client, "inside"]);
    }
    for (extra_arguments, code) in [(&["1-1-1"][..], 1), (&["--zone", "nowhere"], 2), (&[], 4)] {
        let refused =
            queried_node.tidegate(&[&["session", "capture", "-w", file], extra_arguments].concat()).unwrap();
        assert_eq!(refused.code, Some(code), "{}", refused.stderr);
    }

    let explanation = queried_node.json(&["explain", client]).unwrap();
    assert_eq!([&explanation["sessions_from"], &explanation["sessions_to"]], [3, 0], "{explanation}");
    assert_eq!(explanation["nodes"][0]["steps"][1]["says"], "outside", "{explanation}");
    let recent_drops = explanation["nodes"][1]["recent_drops"].as_array().unwrap();
    assert!(recent_drops.iter().any(|it| it["rule"] == rule), "{explanation}");

    let top_row = |group_by: &str, sort_by: &str| {
        let arguments =
            ["top", "--by", group_by, "--most", sort_by, "--interval", "300ms", "--protocol", "udp"];
        std::thread::scope(|scope| {
            let top_thread = scope.spawn(|| queried_node.json(&arguments).unwrap()["rows"][0].take());
            while !top_thread.is_finished() {
                socket.send_to(b"again", denied).unwrap();
                sleep(Duration::from_millis(10));
            }
            top_thread.join().unwrap()
        })
    };
    let source = top_row("source", "sessions");
    assert_eq!((&source["name"], &source["sessions"]), (&json!(client), &json!(3)), "{source}");
    assert_eq!(top_row("port", "bytes")["name"], "udp/4000");
    wait_until("the rule that refuses is first", || top_row("rule", "refused")["name"] == rule);
}
