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

use crate::common::cluster::cluster;
use crate::common::load::uses_the_lane;
use crate::common::repl::{replicating, wait_in_sync};
use crate::common::{PATIENCE, eventually, interrupt, pause, until};

/// A CLI command that runs until it is interrupted. Dropping it kills the process.
struct Follower {
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Follower {
    /// Starts the command and waits until its output contains `begun`.
    fn start(at: LabMember<'_>, name: &str, verb: &[&str], begun: &str) -> Follower {
        let [stdout, stderr] = ["out", "err"].map(|end| at.file(&format!("{name}.{end}"), "").unwrap());
        let mut command = at.command(&[&["-o", "json", "--yes"], verb].concat()).unwrap();
        command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
        let follower = Follower { child: command.spawn().unwrap(), stdout, stderr };
        until(begun, || follower.said().contains(begun));
        follower
    }

    fn said(&self) -> String {
        [&self.stdout, &self.stderr].map(|file| std::fs::read_to_string(file).unwrap()).concat()
    }

    /// Waits for the command to exit, and returns its exit code and JSON output.
    fn ended(mut self) -> (Option<i32>, Value) {
        let code = eventually("it ends", || self.child.try_wait().unwrap()).code();
        let printed = serde_json::from_reader(File::open(&self.stdout).unwrap());
        (code, printed.unwrap_or_else(|_| panic!("{}", self.said())))
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A frame read from a pcapng file.
struct FileFrame {
    interface: String,
    comment: String,
    length: u32,
    data: Vec<u8>,
}

/// Returns the frames written to the file so far.
fn frames(path: &Path) -> Vec<FileFrame> {
    let Ok(mut reader) = PcapNgReader::new(File::open(path).unwrap()) else { return Vec::new() };
    let (mut interfaces, mut all) = (Vec::new(), Vec::new());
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
                all.push(FileFrame { interface, comment, length: it.original_len, data: it.data.to_vec() });
            }
            _ => {}
        }
    }
    all
}

impl FileFrame {
    /// Returns the sequence range of the TCP payload, and the acknowledgement number.
    fn segment(&self) -> (Range<u32>, u32) {
        let Some(TransportSlice::Tcp(tcp)) = LaxSlicedPacket::from_ethernet(&self.data).unwrap().transport
        else {
            panic!("not TCP: {}", self.comment)
        };
        let payload = self.length - (14 + 20 + tcp.header_len()) as u32;
        (tcp.sequence_number()..tcp.sequence_number().wrapping_add(payload), tcp.acknowledgment_number())
    }
}

/// Sets a flag on drop, even if the test panics.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Fails if a captured session stays on or returns to the XDP fast path, if only the queried node captures,
/// if the capture ends or hangs when a node dies, or if the two nodes' packets are out of order.
#[lab_test]
fn a_capture_of_a_download_outlives_the_node_that_forwards_it() {
    let lab = cluster("capture", 2, true, |spec| {
        (spec.routing, spec.express) = (Routing::Virtual, true);
        spec.node_extra = "[express]\nmode = \"on\"\n".to_owned();
    });
    wait_in_sync(&lab);
    let address = lab.server_v4(8080);
    let listener = lab.server().run(|| TcpListener::bind(address)).unwrap().unwrap();
    let mut download = connect(&lab.client(), address, PATIENCE).unwrap();
    let (mut served, _) = listener.accept().unwrap();
    served.set_write_timeout(Some(PATIENCE)).unwrap();
    download.set_read_timeout(Some(PATIENCE)).unwrap();
    let holder = lab.at(1).json(&["group", "list"]).unwrap()["groups"][0]["holder"].take();
    let [dies, asked] = if holder == "node1" { [1, 2] } else { [2, 1] }.map(|number| lab.at(number));
    let path = asked.file("download.pcapng", "").unwrap();
    let (is_done, received) = (AtomicBool::new(false), AtomicU64::new(0));
    let (code, report) = std::thread::scope(|scope| {
        let _done = Done(&is_done);
        scope.spawn(|| {
            while !is_done.load(Relaxed) && served.write_all(&[7; 2_000]).is_ok() {
                pause(Duration::from_millis(5));
            }
            drop(served);
        });
        scope.spawn(|| {
            while let Ok(bytes @ 1..) = download.read(&mut [0; 1 << 16]) {
                received.fetch_add(bytes as u64, Relaxed);
            }
        });
        uses_the_lane(&lab, dies.number());
        let id = eventually("the other node has the session", || {
            asked.sessions(&["--local", "--destination-port", "8080"]).unwrap().first()?["id"]
                .as_str()
                .map(str::to_owned)
        });
        let verb =
            ["session", "capture", &id, "--for", "10m", "--snaplen", "96", "-w", path.to_str().unwrap()];
        let capture = Follower::start(asked, "capture", &verb, "capturing on");
        let has_many_of = |node: LabMember<'_>| {
            until("the file has its frames", || {
                pause(Duration::from_millis(200));
                frames(&path).iter().filter(|it| it.interface.starts_with(node.name())).count() > 1_000
            });
        };
        has_many_of(dies);
        dies.kill().unwrap();
        has_many_of(asked);
        until("the node is said to be lost", || capture.said().contains(" is unreachable: "));
        interrupt(&capture.child);
        let ended = capture.ended();
        // After the capture, the session returns to the XDP fast path.
        uses_the_lane(&lab, asked.number());
        ended
    });
    assert_eq!((code, &report["ended_by"]), (Some(5), &json!("interrupted")), "{report}");
    let [lost, stayed] = [dies, asked].map(|node| &report["nodes"][node.name()]);
    assert!(lost["unheard"].is_string() && lost["clock_error_us"].as_u64() > Some(0), "{report}");
    assert_eq!([&lost["left_out"], &stayed["left_out"]], [0, 0], "{report}");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let all = frames(&path);
    let read = run_in(None, "tcpdump", &["-n", "-Z", "root", "-r", path.to_str().unwrap()]).unwrap();
    assert!(read.success && read.stdout.lines().count() == all.len(), "{}", read.stderr);
    assert_eq!(report["frames"], all.len());

    let takeover = all.iter().position(|it| it.interface.starts_with(asked.name())).unwrap();
    assert!(
        all[takeover..].iter().all(|it| it.interface.starts_with(asked.name())),
        "the dead node is later"
    );
    let outside = |it: &&FileFrame| it.interface.ends_with(":outside");
    let to_client = |frames: &[FileFrame]| -> Vec<Range<u32>> {
        frames
            .iter()
            .filter(outside)
            .filter(|it| it.comment.starts_with("sent, came by inside"))
            .map(|it| it.segment().0)
            .collect()
    };
    let (before, after) = (to_client(&all[..takeover]), to_client(&all[takeover..]));
    let from_client =
        all[takeover..].iter().filter(outside).find(|it| it.comment.starts_with("forwarded to inside"));
    // The last frames that the dead node captured were lost with it, so check from the first ACK after the
    // takeover.
    let resumed = from_client.unwrap().segment().1;
    for (segments, from) in [(&before, before[0].start), (&after, resumed)] {
        let since = |number: u32| number.wrapping_sub(from) as i32;
        let mut sorted: Vec<_> = segments.iter().map(|it| (since(it.start), since(it.end))).collect();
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
fn drops_and_top_hosts_of_another_node_are_seen() {
    let lab = replicating("drops", 2, |spec| spec.routing = Routing::Single);
    let (asked, client) = (lab.at(2), &*lab.plan().client.ipv4);
    let (echo, denied) = (lab.server_v4(4000), lab.server_v4(9));
    let _echo = UdpEcho::start(&lab.server(), echo).unwrap();
    until("three flows are answered", || lab.answered(echo, 5000..5003) == 3);
    let socket = lab.client().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let rule = "outside/inside/no-discard";

    let drops =
        Follower::start(asked, "drops", &["drops", "--follow", "--destination-port", "9"], "watching");
    let path = asked.file("denied.pcapng", "").unwrap();
    let file = path.to_str().unwrap();
    let verb =
        ["session", "capture", "--policy", "no-discard", "--for", "10m", "--max-size", "1", "-w", file];
    let mut capture = Follower::start(asked, "capture", &verb, "capturing on");
    socket.send_to(b"no route", "172.16.9.9:53").unwrap();
    until("the file is full", || {
        (0..50).for_each(|_| drop(socket.send_to(&[0; 1_400], denied)));
        capture.child.try_wait().unwrap().is_some()
    });
    assert_eq!(capture.ended().1["ended_by"], "size");
    assert!((990_000..1_001_000).contains(&path.metadata().unwrap().len()));
    let comment = format!("dropped: policy_deny; rule {rule}");
    assert!(frames(&path).iter().all(|it| it.interface == "node1:outside" && it.comment == comment));
    let told = eventually("repeats are told together", || {
        let lines: Vec<Value> = drops.said().lines().skip(1).filter_map(|it| it.parse().ok()).collect();
        lines.iter().any(|it| it["packets"].as_u64() > Some(1)).then_some(lines)
    });
    for line in &told {
        let found = ["event", "node", "reason", "rule", "source", "to_zone"].map(|key| &line[key]);
        assert_eq!(found, ["dropped", "node1", "policy_deny", rule, client, "inside"]);
    }
    for (more, code) in [(&["1-1-1"][..], 1), (&["--zone", "nowhere"], 2), (&[], 4)] {
        let refused = asked.tidegate(&[&["session", "capture", "-w", file], more].concat()).unwrap();
        assert_eq!(refused.code, Some(code), "{}", refused.stderr);
    }

    let explained = asked.json(&["explain", client]).unwrap();
    assert_eq!([&explained["sessions_from"], &explained["sessions_to"]], [3, 0], "{explained}");
    assert_eq!(explained["nodes"][0]["steps"][1]["says"], "outside", "{explained}");
    let remembered = explained["nodes"][1]["recent_drops"].as_array().unwrap();
    assert!(remembered.iter().any(|it| it["rule"] == rule), "{explained}");

    let top = |by: &str, most: &str| {
        let verb = ["top", "--by", by, "--most", most, "--interval", "300ms", "--protocol", "udp"];
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| asked.json(&verb).unwrap()["rows"][0].take());
            while !looking.is_finished() {
                socket.send_to(b"again", denied).unwrap();
                pause(Duration::from_millis(10));
            }
            looking.join().unwrap()
        })
    };
    let source = top("source", "sessions");
    assert_eq!((&source["name"], &source["sessions"]), (&json!(client), &json!(3)), "{source}");
    assert_eq!(top("port", "bytes")["name"], "udp/4000");
    until("the rule that refuses is first", || top("rule", "refused")["name"] == rule);
}
