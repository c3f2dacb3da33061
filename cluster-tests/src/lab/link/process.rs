//! Manages the relay process. The first request starts it, later requests reuse it, and it is stopped with
//! the lab.

use super::super::plan::{LabPlan, NodePlan};
use super::super::wiring::BRIDGE_IFNAME;
use super::switch::ImpairmentSwitch;
use super::{LinkRequest, RelayRequest, RelayResponse, relay};
use crate::LabError;
use crate::lab::directory;
use crate::sys::{
    Netns, ProcessId, StopFlag, find_binary, read_file, require_root, run as run_program, write_file,
};
use crate::traffic::PacketSocket;
use nix::fcntl::{Flock, FlockArg};
use std::fs::File;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// The default random seed.
const DEFAULT_SEED: u64 = 1;
/// The timeout for the relay's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time allowed for the relay to exit before it is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Implements `tidegate-lab link`: changes the sync link of the named lab.
pub fn change_link(name: &str, request: &LinkRequest) -> Result<RelayResponse, LabError> {
    require_root()?;
    let plan = directory::existing_lab_plan(name)?;
    request_relay(&plan, &request.to_relay_request(&plan)?)
}

/// Sends a request to a lab's relay, and starts the relay first if necessary.
pub(super) fn request_relay(plan: &LabPlan, request: &RelayRequest) -> Result<RelayResponse, LabError> {
    let lock = File::create(plan.dir.join("relay.lock")).map_err(|source| LabError::File {
        action: "create",
        path: plan.dir.join("relay.lock"),
        source,
    })?;
    // Serialize concurrent requests, so that only the first starts the relay.
    let _lock = Flock::lock(lock, FlockArg::LockExclusive)
        .map_err(|(_, errno)| LabError::system("wait for another `tidegate-lab link`", errno))?;
    if !recorded_process(plan).is_some_and(|process| process.is_alive()) {
        start_relay(plan)?;
    }
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        let response = UnixStream::connect(socket_path(plan))
            .and_then(|stream| relay::send_request(stream, request, RESPONSE_TIMEOUT));
        match response {
            Ok(report) => return Ok(report),
            Err(error) => {
                let is_alive = recorded_process(plan).is_some_and(|process| process.is_alive());
                if !is_alive || Instant::now() >= deadline {
                    let log = read_file(&log_path(plan)).unwrap_or_default();
                    return Err(LabError::CheckFailed(format!(
                        "the relay does not answer: {error}; it said: {log}"
                    )));
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

fn start_relay(plan: &LabPlan) -> Result<(), LabError> {
    let Some(segment) = sync_segment(plan) else {
        return Err(LabError::CheckFailed(format!("lab {} has one member, and no sync link", plan.name)));
    };
    let binary = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN")?;
    for member in sync_members(plan) {
        let arguments = ["netns", "exec", &member.netns, "ethtool", "-K", "sync"];
        // Disable offloads. The relay would otherwise see unsegmented packets with incomplete checksums.
        run_program("ip", &[&arguments[..], &["tx", "off", "tso", "off", "gso", "off"]].concat())?;
    }
    let log_file = log_path(plan);
    let log = File::create(&log_file).map_err(|source| LabError::File {
        action: "create",
        path: log_file.clone(),
        source,
    })?;
    let stderr_log = log.try_clone().map_err(|source| LabError::system("duplicate the log", source))?;
    // Remove the stale socket of an earlier relay, on which nothing listens.
    let _ = std::fs::remove_file(socket_path(plan));
    // `ip` and `setsid` each exec the next program, so the child's process ID is the relay's.
    let child = segment
        .command("setsid")
        .arg(binary)
        .args(["relay", "--name", &plan.name])
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(stderr_log)
        .spawn()
        .map_err(|source| LabError::ProgramMissing { program: "ip".into(), source })?;
    let process = ProcessId::from_pid(child.id() as i32)
        .ok_or_else(|| LabError::CheckFailed("the relay ended at once".to_owned()))?;
    let text = serde_json::to_string(&process).map_err(|error| LabError::CheckFailed(error.to_string()))?;
    write_file(&process_record_path(plan), &text)
}

/// Implements `tidegate-lab relay`: forwards the frames of the sync segment in place of its
/// bridge. Runs in the segment's namespace until `stop` is set.
pub fn run_relay(name: &str, stop: &StopFlag) -> Result<(), LabError> {
    // The relay carries the heartbeats, so it needs the daemons' scheduling weight. Kernels without autogrouping
    // do not have the file.
    let _ = std::fs::write("/proc/self/autogroup", "-19");
    let plan = directory::existing_lab_plan(name)?;
    let segment = sync_segment(&plan).ok_or_else(|| LabError::CheckFailed("no sync segment".to_owned()))?;
    let names: Vec<_> = sync_members(&plan).into_iter().map(|member| member.name.clone()).collect();
    let ports = names.iter().map(|port| PacketSocket::open(&segment, port)).collect::<Result<Vec<_>, _>>()?;
    // Stop the bridge in one step. Members are cut off from then until the relay runs, and must not miss enough
    // heartbeats to fail over.
    segment.ip(&format!("link set {BRIDGE_IFNAME} down"))?;
    let path = socket_path(&plan);
    let listener = UnixListener::bind(&path).map_err(|source| LabError::File {
        action: "listen on",
        path: path.clone(),
        source,
    })?;
    listener.set_nonblocking(true).map_err(|source| LabError::system("listen for orders", source))?;
    relay::run(&ports, ImpairmentSwitch::new(names, DEFAULT_SEED), &listener, stop)
}

/// Stops a lab's relay. Returns true if it was running.
pub(in crate::lab) fn stop_relay(plan: &LabPlan) -> bool {
    let running = recorded_process(plan).filter(ProcessId::is_alive);
    let was_running = running.is_some();
    if let Some(process) = running {
        // Killing the relay is safe, because it has no important state.
        process.stop(SHUTDOWN_TIMEOUT);
    }
    was_running
}

/// Returns the members that are connected to the sync segment.
fn sync_members(plan: &LabPlan) -> Vec<&NodePlan> {
    let all = plan.members().filter(|member| member.sync_port.is_some());
    all.filter(|member| Netns::new(&member.netns).exists()).collect()
}

fn sync_segment(plan: &LabPlan) -> Option<Netns> {
    let segment = plan.segments.iter().find(|segment| segment.name == "sync")?;
    Some(Netns::new(&segment.netns)).filter(Netns::exists)
}

fn recorded_process(plan: &LabPlan) -> Option<ProcessId> {
    serde_json::from_str(&std::fs::read_to_string(process_record_path(plan)).ok()?).ok()
}

fn process_record_path(plan: &LabPlan) -> PathBuf {
    plan.dir.join("relay.json")
}

fn socket_path(plan: &LabPlan) -> PathBuf {
    plan.dir.join("relay.sock")
}

fn log_path(plan: &LabPlan) -> PathBuf {
    plan.dir.join("relay.log")
}
