//! Part 3 of the demo: one node is killed during a download, and the connections continue through the other.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use super::active_active::{activate_both_nodes, wait_until_active};
use super::{DemoOutput, STREAM_PORT, TIMEOUT, socket_address, wait_for};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;
use crate::traffic::{EchoStreams, HttpServer, fetch, write_random_file};

const MIB: u64 = 1024 * 1024;
const FILE_BYTES: u64 = 256 * MIB;
const FILE_PORT: u16 = 8080;

/// The path of the file that the server offers. The file is removed on drop.
struct ServedFile(PathBuf);

impl Drop for ServedFile {
    fn drop(&mut self) {
        // The file may not have been created.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Kills node1, starts it again, and returns to two active nodes.
pub(super) fn run_takeover(
    lab: &Lab,
    stream: &EchoStreams,
    stop: &StopFlag,
    output: &DemoOutput,
) -> Result<(), LabError> {
    let file: ServedFile =
        ServedFile(std::env::temp_dir().join(format!("tidegate-demo-{}", std::process::id())));
    let sha256: String = write_random_file(&file.0, FILE_BYTES, u64::from(std::process::id()))?;
    let file_address: SocketAddr = socket_address(&lab.plan().server.ipv4, FILE_PORT)?;
    let _http: HttpServer = HttpServer::start(&lab.server(), file_address, &file.0)?;
    output.print_step("a download (IPv4) joins the stream, also through both nodes");

    let received: AtomicU64 = AtomicU64::new(0);
    let is_killed: AtomicBool = AtomicBool::new(false);
    let on_progress = |total: u64| {
        received.store(total, Ordering::Relaxed);
        // However slow the checks before the kill are, the download must not finish first.
        while total > FILE_BYTES / 2 && !is_killed.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let (bytes, received_sha256): (u64, String) = std::thread::scope(|scope| {
        let download = scope.spawn(|| fetch(&lab.client(), file_address, stop, on_progress));
        let killed: Result<(), LabError> = kill_during_download(lab, &received, stop, output);
        is_killed.store(true, Ordering::Relaxed);
        killed.and(download.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    if bytes != FILE_BYTES || received_sha256 != sha256 {
        return Err(LabError::CheckFailed(format!(
            "the download differs from the original: received {bytes} bytes with SHA-256 {received_sha256}"
        )));
    }
    output.print_passed(&format!(
        "the download finished through node2: {} MiB, same SHA-256 at both ends",
        bytes / MIB
    ));
    stream.wait_for_progress(TIMEOUT)?;
    output.print_passed(&format!(
        "the stream continues; its longest pause was {:.1} s",
        stream.longest_gap().as_secs_f64()
    ));

    lab.member(1).start(stop)?;
    wait_for("node1 is in sync", stop, || {
        Ok((lab.member(1).status()?["sync"]["in_sync"] == true).then_some(()))
    })?;
    activate_both_nodes(lab, stop)?;
    stream.wait_for_progress(TIMEOUT)?;
    output.print_passed("node1 has restarted and resynced, and both nodes are active again");
    Ok(())
}

fn kill_during_download(
    lab: &Lab,
    received: &AtomicU64,
    stop: &StopFlag,
    output: &DemoOutput,
) -> Result<(), LabError> {
    wait_for("the download has begun", stop, || Ok((received.load(Ordering::Relaxed) > MIB).then_some(())))?;
    let ports: String = format!("{STREAM_PORT}-{FILE_PORT}");
    wait_for("node2 has both sessions", stop, || {
        let sessions: Vec<Value> =
            lab.member(2).sessions(&["--protocol", "tcp", "--destination-port", &ports])?;
        let is_replica =
            |session: &&Value| session["owner"] == "node1" && session["replicas"] == json!(["node2"]);
        Ok((sessions.iter().filter(is_replica).count() == 2).then_some(()))
    })?;
    output.print_passed("both sessions are replicated to node2");
    lab.member(1).kill()?;
    output.print_step(&format!(
        "killed node1 with kill -9 after {} MiB had been downloaded",
        received.load(Ordering::Relaxed) / MIB
    ));
    wait_until_active(lab, 1, 2, stop)?;
    output.print_passed("node2 has taken over the client's gateway address");
    Ok(())
}
