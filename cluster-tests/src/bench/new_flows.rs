//! `forward_new_flows`: the forwarding rate for 60-byte UDP frames that each start a new flow.
//!
//! The baseline is nf_conntrack with equivalent rules. Each forwarder has its own lab. They are measured in
//! turn, and the table is flushed before every run. The result is the rate at the sink. Each forwarder's
//! counters verify that every delivered frame created a session: first for a known number of slowly sent
//! frames, then for every run.

use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

use super::bed::{Bed, BedKind};
use super::frames::BenchFlows;
use super::generator::Direction;
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale, in_turn};
use crate::LabError;
use crate::sys::{Stop, read_file};

pub const NAME: &str = "forward_new_flows";
/// The minimum ratio of Tidegate's rate to that of nf_conntrack.
const GATE: f64 = 1.8;
/// The capacity of both tables. It exceeds the number of sessions that either forwarder creates in a run.
pub(super) const SESSIONS: u32 = 4_000_000;
/// The generator's flow count. It exceeds the number of frames in a run, so that no flow repeats.
pub(super) const FLOWS: u32 = 32_000_000;
/// The maximum length of a run.
pub(super) const WINDOW_MAX: Duration = Duration::from_secs(2);
/// The number of frames that are sent slowly to verify the counters.
const CHECKED: u32 = 65_536;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, each of a flow of its own, checksums valid",
    sink: "XDP program at the server's veth: counts and drops; as many sessions as frames, checked",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS)",
};

/// Compares Tidegate with the kernel.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the labs"));
    let window = scale.window.min(WINDOW_MAX);
    let flows = BenchFlows::through_lab;
    for kind in [BedKind::Tidegate, BedKind::Conntrack] {
        check_counters(&Bed::make_empty(kind, flows(CHECKED), SESSIONS, stop)?)?;
    }
    let make = |kind| Bed::make_empty(kind, flows(FLOWS), SESSIONS, stop);
    let beds = [make(BedKind::Tidegate)?, make(BedKind::Conntrack)?];
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let rates = in_turn(round, |which| set_up_rate(&beds[which], window, stop))?;
        let [ours, theirs] = rates.map(|rate| rate / 1e3);
        progress(&format!("{NAME}: round {}: tidegate {ours:.0}, nf_conntrack {theirs:.0} k/s", round + 1));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(vec![METHOD.row(
        "each packet",
        BedKind::Conntrack.name(),
        "k sessions/s",
        Better::Higher,
        scale.gate(GATE),
        runs,
    )])
}

/// Flushes the table and returns the sessions created per second under saturation.
pub(super) fn set_up_rate(bed: &Bed, window: Duration, stop: &Stop) -> Result<f64, LabError> {
    empty(bed)?;
    let before = (sessions_made(bed)?, bed.arrived()?);
    let rate = bed.saturate(window, stop)?;
    // Wait for the frames that were in flight when the generator stopped.
    std::thread::sleep(Duration::from_millis(300));
    let (made, arrived) = (sessions_made(bed)? - before.0, bed.arrived()? - before.1);
    let spoilt = spoilt(bed)?;
    // The kernel loses some frames after forwarding them, and unrelated traffic also creates sessions.
    let slack = arrived / 100 + 16;
    // With NAT, the kernel occasionally picks a port that is already in use.
    if made + 16 < arrived || made > arrived + slack || spoilt > arrived / 1_000 {
        return Err(LabError::Check(format!(
            "{}: {arrived} frames arrived, {made} sessions were set up, {spoilt} were refused or thrown out",
            bed.kind().name()
        )));
    }
    Ok(rate)
}

/// Checks that sending a known number of flows creates that many sessions, with no failures.
fn check_counters(bed: &Bed) -> Result<(), LabError> {
    empty(bed)?;
    let before = sessions_made(bed)?;
    bed.send_losslessly(Direction::Forward, 1)?;
    let (made, spoilt) = (sessions_made(bed)? - before, spoilt(bed)?);
    let slack = if bed.kind() == BedKind::Tidegate { 0 } else { 16 };
    if made.abs_diff(u64::from(CHECKED)) <= slack && spoilt == 0 {
        return Ok(());
    }
    Err(LabError::Check(format!(
        "{}: {CHECKED} flows were sent, {made} sessions set up, {spoilt} refused or thrown out",
        bed.kind().name()
    )))
}

/// Flushes the session table and checks that it is empty.
fn empty(bed: &Bed) -> Result<(), LabError> {
    match bed.kind() {
        BedKind::Conntrack => bed.lab().node().run(flush_conntrack)??,
        _ => {
            bed.lab().json(&["--yes", "session", "clear", "--all"])?;
        }
    }
    let left = sessions_live(bed)?;
    // Unrelated packets may have created a few sessions since the flush.
    if left <= 16 { Ok(()) } else { Err(LabError::Check(format!("{left} sessions are left"))) }
}

/// Returns the current number of sessions.
fn sessions_live(bed: &Bed) -> Result<u64, LabError> {
    match bed.kind() {
        BedKind::Conntrack => bed.lab().node().run(conntrack_count)?,
        _ => metric(bed, "tidegate_table_in_use_sessions"),
    }
}

/// Returns the number of sessions created so far. For the kernel this is the current number of entries, so
/// its table must have been empty at the start.
fn sessions_made(bed: &Bed) -> Result<u64, LabError> {
    match bed.kind() {
        BedKind::Conntrack => sessions_live(bed),
        _ => metric(bed, "tidegate_sessions_created_total"),
    }
}

/// Returns the number of sessions so far that could not be created or were evicted.
fn spoilt(bed: &Bed) -> Result<u64, LabError> {
    match bed.kind() {
        BedKind::Conntrack => {
            let stat = bed.lab().node().proc_net("stat/nf_conntrack")?;
            Ok(stat_sum(&stat, &["insert_failed", "drop", "early_drop"]))
        }
        _ => metric(bed, "tidegate_sessions_failed_total"),
    }
}

fn metric(bed: &Bed, name: &str) -> Result<u64, LabError> {
    let value = bed.lab().metrics()?.sum(name, &[]);
    value.map(|value| value as u64).ok_or_else(|| LabError::Check(format!("the node has no metric {name}")))
}

pub(super) fn conntrack_count() -> Result<u64, LabError> {
    let text = read_file(Path::new("/proc/sys/net/netfilter/nf_conntrack_count"))?;
    text.trim().parse().map_err(|error| LabError::Check(format!("nf_conntrack_count: {error}")))
}

/// Sums the named hexadecimal columns of `/proc/net/stat/nf_conntrack` over all CPUs.
fn stat_sum(stat: &str, columns: &[&str]) -> u64 {
    let mut lines = stat.lines();
    let names: Vec<&str> = lines.next().unwrap_or_default().split_ascii_whitespace().collect();
    let value = |(name, value): (&&str, &str)| match columns.contains(name) {
        true => u64::from_str_radix(value, 16).unwrap_or_default(),
        false => 0,
    };
    lines.map(|line| names.iter().zip(line.split_ascii_whitespace()).map(value).sum::<u64>()).sum()
}

/// Flushes the conntrack table of the current namespace. Sends `IPCTNL_MSG_CT_DELETE` without a tuple over
/// netlink, and waits for the acknowledgement.
pub(super) fn flush_conntrack() -> Result<(), LabError> {
    const NETLINK: i32 = 16;
    const NETFILTER: i32 = 12;
    let fail = |source| LabError::system("empty the connection tracking table", source);
    let mut socket =
        Socket::new(Domain::from(NETLINK), Type::RAW, Some(Protocol::from(NETFILTER))).map_err(fail)?;
    let mut message = Vec::new();
    // nlmsghdr: length, type (subsystem 1, message 2), flags (request, ack), sequence number, port ID.
    // nfgenmsg: family, version, resource ID.
    message.extend(20u32.to_ne_bytes());
    message.extend(0x0102u16.to_ne_bytes());
    message.extend(0x0005u16.to_ne_bytes());
    message.extend([0; 8]);
    message.extend([0; 4]);
    socket.write_all(&message).map_err(fail)?;
    let mut answer = [0; 256];
    let length = socket.read(&mut answer).map_err(fail)?;
    // The response is an `NLMSG_ERROR`. Its code follows the header, and 0 means success.
    let code = answer[..length].get(16..20).and_then(|code| code.try_into().ok()).map(i32::from_ne_bytes);
    match code {
        Some(0) => Ok(()),
        code => Err(LabError::Check(format!("the kernel does not empty its connection tracking: {code:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_summed_by_name_over_all_cpus() {
        let stat = "entries found early_drop drop\n00000010 00000001 00000002 0000000a\n\
                    00000010 00000001 00000000 00000001\n";
        assert_eq!(stat_sum(stat, &["early_drop", "drop"]), 13);
        assert_eq!(stat_sum(stat, &["nothing"]), 0);
    }
}
