//! Gives a forwarder that runs in the kernel a CPU of its own. On veth, it would otherwise run on the sender's CPU.

use super::cpu::{find_processes, pin_process};
use super::forwarder_lab::{forwarder_cpu, has_one_cpu};
use crate::LabError;
use crate::sys::{Netns, run, run_in};

/// The kernel thread (threaded NAPI) that receives the frames of an interface. It also runs the rest of
/// each frame's way, including the sink, and ends with the interface.
pub(super) struct ReceiveThread {
    pub(super) pid: i32,
}

impl ReceiveThread {
    /// Starts the thread on the forwarder's CPU, in place of RPS. The interface needs an XDP program or GRO.
    pub(super) fn start(netns: &Netns, ifname: &str) -> Result<ReceiveThread, LabError> {
        let find_threads = || find_processes(&format!("napi/{ifname}-"));
        let earlier = find_threads()?;
        let script =
            format!("cd /sys/class/net/{ifname} && echo 0 >queues/rx-0/rps_cpus && echo 1 >threaded");
        let output = run_in(Some(netns), "sh", &["-c", &script])?;
        let Some(pid) = find_threads()?.into_iter().find(|pid| !earlier.contains(pid)) else {
            return Err(LabError::CheckFailed(format!(
                "cannot find the interface's NAPI thread; run the benchmark in the host's PID namespace. {}",
                output.stderr
            )));
        };
        pin_process(pid, forwarder_cpu())?;
        if has_one_cpu() {
            // A thread that wakes then interrupts no other, so each empties its queue, as it would under load.
            run("chrt", &["--batch", "--pid", "0", &pid.to_string()])?;
        }
        Ok(ReceiveThread { pid })
    }
}
