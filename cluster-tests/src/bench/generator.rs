//! Generator of frames: the near end of every forwarding bench.
//!
//! Frames from a socket are too dear to load a forwarder, so the kernel makes them (`bpf/bench.bpf.c`): what comes in on
//! a small link of the generator's own is broadcast to 64 places of a device map, all of them the same interface, and a
//! program behind each place makes of its copy the frame of the next flow. More than a million a second leave that way.

use std::time::{Duration, Instant};

use aya::maps::xdp::DevMap;
use aya::maps::{Array, MapData};
use aya::{Ebpf, EbpfLoader};

use super::frames::{BenchFlows, OBJECT, attach, bpf, missing, own_mac, xdp};
use crate::LabError;
use crate::sys::{Stop, run};
use crate::traffic::RawWire;

/// Frames of one call into the kernel: as many places as the map `copies` has in `bpf/bench.bpf.c`.
const COPIES: u32 = 64;
/// Frames of one burst, at most, when nothing may be lost: half of a socket's receive ring.
const BURST: u32 = 1024;
/// Of these, so many are sent at once: half of what a veth interface keeps for its other end. More than a millisecond needs
/// is due when the generator's CPU was away.
const AT_ONCE: u32 = 128;
/// What others have of the CPU before the next of a burst.
const BETWEEN: Duration = Duration::from_micros(50);
/// Between two looks at what is due.
const TICK: Duration = Duration::from_millis(1);
/// The ends of the generator's own link: one is sent on, the other one multiplies.
const LINK: [&str; 2] = ["trigger", "generator"];
/// What is multiplied: a frame of the smallest size, of the first type that is free for local experiments.
const TRIGGER: [u8; 60] = {
    let mut frame = [0xff; 60];
    (frame[12], frame[13]) = (0x88, 0xb5);
    frame
};
/// How long the kernel may take for the frames of one call.
const PATIENCE: Duration = Duration::from_secs(10);
/// A call of which nothing has come for so long was lost on the link, and is made again.
const LOST: Duration = Duration::from_secs(1);

/// Which way frames go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the clients to the server.
    Forward,
    /// Replies of the server.
    Reply,
}

/// Puts frames on a link. Made and used on a thread inside the sending host's namespace, one at a time there.
pub struct Generator {
    // Dropped in this order: what is attached goes before the link.
    _program: Ebpf,
    /// Number of the next frame.
    next: Array<MapData, u64>,
    /// Copies of the next call that become no frames.
    left_out: Array<MapData, u64>,
    sent: u64,
    trigger: RawWire,
    _link: OwnLink,
}

impl Generator {
    /// Loads the generator for an interface of the namespace that the calling thread is in. With a gap, frames come
    /// so much time apart; without, as fast as can be.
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

    /// Puts so many frames on the link, as fast as this CPU can, and returns when all were handed over.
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

    /// Puts so many frames on the link, a burst at a time with a pause after each, so that none is lost.
    pub fn send_gently(&mut self, mut frames: u32, pause: Duration) -> Result<(), LabError> {
        while frames > 0 {
            let now = frames.min(BURST);
            self.send(now)?;
            frames -= now;
            std::thread::sleep(pause);
        }
        Ok(())
    }

    /// Puts so many frames on the link, evenly, and returns when the first and the last were sent. Sleeps in between, so
    /// that others have the CPU too: a node that shares it could take nothing in otherwise.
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

    /// One call into the kernel.
    fn trigger(&self) -> Result<(), LabError> {
        self.trigger.send(&TRIGGER).map_err(|source| LabError::system("send a frame", source))
    }

    /// The kernel has mostly done its work when the call returns; where it put it off, more calls would overrun the link.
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

/// A veth pair of which both ends are in the calling thread's namespace; removed when dropped by such a thread, or with
/// the namespace.
struct OwnLink;

impl OwnLink {
    fn make() -> Result<OwnLink, LabError> {
        let [trigger, generator] = LINK;
        run("ip", &["link", "add", trigger, "type", "veth", "peer", "name", generator])?;
        let link = OwnLink;
        // The one that sends comes last: it finds a carrier, and sends from this very moment on.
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
