//! The traffic generator for the forwarding benchmarks.
//!
//! Sending from a socket is too slow to saturate a forwarder, so XDP programs generate the frames
//! (`bpf/bench.bpf.c`). A trigger frame on a private veth pair is broadcast to 64 devmap entries that all
//! refer to the output interface. A program on each entry rewrites its copy into a frame of the next flow.
//! This produces more than a million frames per second.

use std::time::{Duration, Instant};

use aya::maps::xdp::DevMap;
use aya::maps::{Array, MapData};
use aya::{Ebpf, EbpfLoader};

use super::frames::{BenchFlows, OBJECT, attach, bpf, missing, own_mac, xdp};
use crate::LabError;
use crate::sys::{Stop, run};
use crate::traffic::RawWire;

/// The number of frames per trigger. Must match the size of the `copies` map in `bpf/bench.bpf.c`.
const COPIES: u32 = 64;
/// The maximum burst when no frame may be lost: half of a socket's receive ring.
const BURST: u32 = 1024;
/// The number of frames of a burst that are sent back to back: half of a veth interface's queue. More than
/// one millisecond's worth of frames can be due after the generator was descheduled.
const AT_ONCE: u32 = 128;
/// The sleep between the parts of a burst, which lets other threads use the CPU.
const BETWEEN: Duration = Duration::from_micros(50);
/// The interval between checks for frames that are due.
const TICK: Duration = Duration::from_millis(1);
/// The interfaces of the generator's veth pair. Triggers are sent on the first and replicated by XDP on the
/// second.
const LINK: [&str; 2] = ["trigger", "generator"];
/// The trigger: a minimum-size frame with the first local experimental EtherType.
const TRIGGER: [u8; 60] = {
    let mut frame = [0xff; 60];
    (frame[12], frame[13]) = (0x88, 0xb5);
    frame
};
/// The timeout for the kernel to generate the frames of one trigger.
const PATIENCE: Duration = Duration::from_secs(10);
/// A trigger that has not produced its frames within this time is considered lost and is sent again.
const LOST: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the clients to the server.
    Forward,
    /// From the server to the clients.
    Reply,
}

/// Generates frames on an interface. Create and use it on a thread in the sending host's namespace. A
/// namespace can have only one generator at a time.
pub struct Generator {
    // Drop order: the program must be detached before the veth pair is removed.
    _program: Ebpf,
    /// The number of the next frame, which is also the count of frames generated so far.
    next: Array<MapData, u64>,
    /// The number of copies of the next trigger to discard.
    left_out: Array<MapData, u64>,
    sent: u64,
    trigger: RawWire,
    _link: OwnLink,
}

impl Generator {
    /// Loads the generator for an interface in the calling thread's namespace. Frames are spaced `gap` apart,
    /// or sent as fast as possible if `gap` is zero.
    pub fn load(
        flows: &BenchFlows,
        direction: Direction,
        gap: Duration,
        ifname: &str,
        destination_mac: [u8; 6],
    ) -> Result<Generator, LabError> {
        let ifindex = nix::net::if_::if_nametoindex(ifname)
            .map_err(|errno| LabError::system(format!("find {ifname}"), errno))?;
        let reverse = u32::from(direction == Direction::Reply);
        let (base, server) = (u32::from(flows.client_base), u32::from(flows.server));
        let server_port = u32::from(flows.server_port);
        let gap_ns = u64::try_from(gap.as_nanos()).unwrap_or(u64::MAX);
        let (to, from) = (mac_number(destination_mac), mac_number(own_mac(ifname)?));
        let mut program = EbpfLoader::new()
            .override_global("CLIENT_BASE", &base, true)
            .override_global("SERVER", &server, true)
            .override_global("SERVER_PORT", &server_port, true)
            .override_global("FLOWS", &flows.count, true)
            .override_global("REVERSE", &reverse, true)
            .override_global("GAP_NS", &gap_ns, true)
            .override_global("DESTINATION_MAC", &to, true)
            .override_global("SOURCE_MAC", &from, true)
            .load(OBJECT)
            .map_err(bpf)?;
        let generate = xdp(&mut program, "generate")?;
        generate.load().map_err(bpf)?;
        let generate = generate.fd().map_err(bpf)?.try_clone().map_err(bpf)?;
        let mut take = |name| program.take_map(name).ok_or_else(|| missing(name));
        let mut copies = DevMap::try_from(take("copies")?).map_err(bpf)?;
        for place in 0..COPIES {
            copies.set(place, ifindex, Some(&generate), 0).map_err(bpf)?;
        }
        let next = take("next_frame")?.try_into().map_err(bpf)?;
        let left_out = take("left_out")?.try_into().map_err(bpf)?;
        let link = OwnLink::make()?;
        attach(&mut program, "multiply", LINK[1])?;
        let trigger = RawWire::open_here_to_send(LINK[0])?;
        Ok(Generator { _program: program, next, left_out, sent: 0, trigger, _link: link })
    }

    /// Sends `frames` frames without sleeping, and returns when the kernel has generated all of them.
    pub fn send(&mut self, frames: u32) -> Result<(), LabError> {
        let mut left = frames;
        while left > 0 {
            let now = left.min(COPIES);
            if now < COPIES {
                self.left_out.set(0, u64::from(COPIES - now), 0).map_err(bpf)?;
            }
            self.trigger()?;
            self.sent += u64::from(now);
            self.wait_sent()?;
            left -= now;
        }
        Ok(())
    }

    /// Sends `frames` frames in bursts, with a pause after each burst so that none is lost.
    pub fn send_gently(&mut self, mut frames: u32, pause: Duration) -> Result<(), LabError> {
        while frames > 0 {
            let now = frames.min(BURST);
            self.send(now)?;
            frames -= now;
            std::thread::sleep(pause);
        }
        Ok(())
    }

    /// Sends `frames` frames evenly at `per_s` per second, and returns the start and end times. Sleeps
    /// between bursts, because a node on the same CPU could not otherwise receive them.
    pub fn offer(&mut self, frames: u32, per_s: u32, stop: &Stop) -> Result<[Instant; 2], LabError> {
        let (start, mut sent) = (Instant::now(), 0);
        while sent < frames {
            stop.check()?;
            let due = (start.elapsed().as_secs_f64() * f64::from(per_s)) as u32;
            let end = sent + due.min(frames).saturating_sub(sent).min(BURST);
            while sent < end {
                let now = AT_ONCE.min(end - sent);
                self.send(now)?;
                sent += now;
                if sent < end {
                    std::thread::sleep(BETWEEN);
                }
            }
            std::thread::sleep(TICK);
        }
        Ok([start, Instant::now()])
    }

    /// Sends one trigger frame.
    fn trigger(&self) -> Result<(), LabError> {
        self.trigger.send(&TRIGGER).map_err(|source| LabError::system("send a frame", source))
    }

    /// Waits until the kernel has generated all requested frames. It usually does so within the send call,
    /// but if it defers the work, more triggers would overflow the link.
    fn wait_sent(&self) -> Result<(), LabError> {
        let (start, mut called) = (Instant::now(), Instant::now());
        while self.next.get(&0, 0).map_err(bpf)? < self.sent {
            if start.elapsed() > PATIENCE {
                return Err(LabError::Check("the kernel does not make the generator's frames".to_owned()));
            }
            if called.elapsed() > LOST {
                self.trigger()?;
                called = Instant::now();
            }
            std::thread::yield_now();
        }
        Ok(())
    }
}

/// A veth pair with both interfaces in the calling thread's namespace. It is removed when a thread in that
/// namespace drops it, or when the namespace is deleted.
struct OwnLink;

impl OwnLink {
    fn make() -> Result<OwnLink, LabError> {
        let [trigger, generator] = LINK;
        run("ip", &["link", "add", trigger, "type", "veth", "peer", "name", generator])?;
        let link = OwnLink;
        // Bring the sending interface up last, so that it has carrier and can transmit immediately.
        for end in LINK.into_iter().rev() {
            run("ip", &["link", "set", end, "up"])?;
        }
        Ok(link)
    }
}

impl Drop for OwnLink {
    fn drop(&mut self) {
        if let Err(error) = run("ip", &["link", "del", LINK[0]]) {
            eprintln!("tidegate-lab: {error}");
        }
    }
}

pub(super) fn mac_number(mac: [u8; 6]) -> u64 {
    mac.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
