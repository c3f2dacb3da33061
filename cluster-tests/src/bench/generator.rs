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

use super::frames::{
    BPF_OBJECT, BenchFlows, attach_xdp, bpf_error, mac_in_current_netns, missing_symbol_error, xdp_program,
};
use crate::LabError;
use crate::sys::{StopFlag, run};
use crate::traffic::PacketSocket;

/// The number of frames per trigger. Must match the size of the `copies` map in `bpf/bench.bpf.c`.
pub(super) const FRAMES_PER_TRIGGER: u32 = 64;
/// The maximum burst when no frame may be lost: half of a socket's receive ring.
const MAX_BURST_FRAMES: u32 = 1024;
/// The number of frames of a burst that are sent back to back: half of a veth interface's queue. More than
/// one millisecond's worth of frames can be due after the generator was descheduled.
const MAX_BACK_TO_BACK_FRAMES: u32 = 128;
/// The sleep between the parts of a burst, which lets other threads use the CPU.
const INTRA_BURST_PAUSE: Duration = Duration::from_micros(50);
/// The interval between checks for frames that are due.
const PACING_INTERVAL: Duration = Duration::from_millis(1);
/// The interfaces of the generator's veth pair. Triggers are sent on the first and replicated by XDP on the
/// second.
const TRIGGER_VETH_NAMES: [&str; 2] = ["trigger", "generator"];
/// The trigger: a minimum-size frame with the first local experimental EtherType.
const TRIGGER_FRAME: [u8; 60] = {
    let mut frame = [0xff; 60];
    (frame[12], frame[13]) = (0x88, 0xb5);
    frame
};
/// The timeout for the kernel to generate the frames of one trigger.
const GENERATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A trigger that has not produced its frames within this time is considered lost and is sent again.
const TRIGGER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Generates frames on an interface. Create and use it on a thread in the sending host's namespace. A
/// namespace can have only one generator at a time.
pub struct FrameGenerator {
    // Drop order: the program must be detached before the veth pair is removed.
    _program: Ebpf,
    /// The number of the next frame, which is also the count of frames generated so far.
    next_frame: Array<MapData, u64>,
    /// The number of copies of the next trigger to discard.
    copies_to_discard: Array<MapData, u64>,
    frames_requested: u64,
    trigger_socket: PacketSocket,
    _veth: TriggerVeth,
}

impl FrameGenerator {
    /// Loads the generator for an interface in the calling thread's namespace.
    pub fn load(
        flows: &BenchFlows,
        ifname: &str,
        destination_mac: [u8; 6],
    ) -> Result<FrameGenerator, LabError> {
        FrameGenerator::load_program("generate", flows, ifname, destination_mac)
    }

    /// Like [`FrameGenerator::load`], but each frame is the TCP SYN of the next flow, for the endpoints in
    /// `bpf/connections.bpf.c`. Flow numbers do not wrap around.
    pub(super) fn load_connection_syns(
        flows: &BenchFlows,
        ifname: &str,
        destination_mac: [u8; 6],
    ) -> Result<FrameGenerator, LabError> {
        FrameGenerator::load_program("open_connection", flows, ifname, destination_mac)
    }

    fn load_program(
        program_name: &str,
        flows: &BenchFlows,
        ifname: &str,
        destination_mac: [u8; 6],
    ) -> Result<FrameGenerator, LabError> {
        let ifindex = nix::net::if_::if_nametoindex(ifname)
            .map_err(|errno| LabError::system(format!("find {ifname}"), errno))?;
        let (base, server) = (u32::from(flows.client_base), u32::from(flows.server));
        let server_port = u32::from(flows.server_port);
        let (destination, source) = (mac_to_u64(destination_mac), mac_to_u64(mac_in_current_netns(ifname)?));
        let mut program = EbpfLoader::new()
            .override_global("CLIENT_BASE", &base, true)
            .override_global("SERVER", &server, true)
            .override_global("SERVER_PORT", &server_port, true)
            .override_global("FLOWS", &flows.count, true)
            .override_global("DESTINATION_MAC", &destination, true)
            .override_global("SOURCE_MAC", &source, true)
            .load(BPF_OBJECT)
            .map_err(bpf_error)?;
        let generate = xdp_program(&mut program, program_name)?;
        generate.load().map_err(bpf_error)?;
        let generate = generate.fd().map_err(bpf_error)?.try_clone().map_err(bpf_error)?;
        let mut take_map = |name| program.take_map(name).ok_or_else(|| missing_symbol_error(name));
        let mut copies = DevMap::try_from(take_map("copies")?).map_err(bpf_error)?;
        for index in 0..FRAMES_PER_TRIGGER {
            copies.set(index, ifindex, Some(&generate), 0).map_err(bpf_error)?;
        }
        let next_frame = take_map("next_frame")?.try_into().map_err(bpf_error)?;
        let copies_to_discard = take_map("left_out")?.try_into().map_err(bpf_error)?;
        let veth = TriggerVeth::create()?;
        attach_xdp(&mut program, "multiply", TRIGGER_VETH_NAMES[1])?;
        let trigger_socket = PacketSocket::open_sender_in_current_netns(TRIGGER_VETH_NAMES[0])?;
        Ok(FrameGenerator {
            _program: program,
            next_frame,
            copies_to_discard,
            frames_requested: 0,
            trigger_socket,
            _veth: veth,
        })
    }

    /// Sends `frames` frames without sleeping, and returns when the kernel has generated all of them.
    pub fn send(&mut self, frames: u32) -> Result<(), LabError> {
        let mut remaining = frames;
        while remaining > 0 {
            let count = remaining.min(FRAMES_PER_TRIGGER);
            if count < FRAMES_PER_TRIGGER {
                self.copies_to_discard.set(0, u64::from(FRAMES_PER_TRIGGER - count), 0).map_err(bpf_error)?;
            }
            self.send_trigger()?;
            self.frames_requested += u64::from(count);
            self.wait_until_generated()?;
            remaining -= count;
        }
        Ok(())
    }

    /// Sends `frames` frames in bursts, and calls `pause` after each burst so that none is lost.
    pub fn send_in_bursts(&mut self, mut frames: u32, mut pause: impl FnMut()) -> Result<(), LabError> {
        while frames > 0 {
            let count = frames.min(MAX_BURST_FRAMES);
            self.send(count)?;
            frames -= count;
            pause();
        }
        Ok(())
    }

    /// Sends `frames` frames evenly at `frames_per_s` per second, and returns the start and end times. Sleeps
    /// between bursts, because a node on the same CPU could not otherwise receive them.
    pub fn send_paced(
        &mut self,
        frames: u32,
        frames_per_s: u32,
        stop: &StopFlag,
    ) -> Result<[Instant; 2], LabError> {
        let (start, mut sent) = (Instant::now(), 0);
        while sent < frames {
            stop.check()?;
            let due = (start.elapsed().as_secs_f64() * f64::from(frames_per_s)) as u32;
            let burst_end = sent + due.min(frames).saturating_sub(sent).min(MAX_BURST_FRAMES);
            while sent < burst_end {
                let count = MAX_BACK_TO_BACK_FRAMES.min(burst_end - sent);
                self.send(count)?;
                sent += count;
                if sent < burst_end {
                    std::thread::sleep(INTRA_BURST_PAUSE);
                }
            }
            std::thread::sleep(PACING_INTERVAL);
        }
        Ok([start, Instant::now()])
    }

    /// Sends one trigger frame.
    fn send_trigger(&self) -> Result<(), LabError> {
        self.trigger_socket.send(&TRIGGER_FRAME).map_err(|source| LabError::system("send a frame", source))
    }

    /// Waits until the kernel has generated all requested frames. It usually does so within the send call,
    /// but if it defers the work, more triggers would overflow the link.
    fn wait_until_generated(&self) -> Result<(), LabError> {
        let (start, mut last_trigger) = (Instant::now(), Instant::now());
        while self.next_frame.get(&0, 0).map_err(bpf_error)? < self.frames_requested {
            if start.elapsed() > GENERATION_TIMEOUT {
                return Err(LabError::CheckFailed(
                    "the kernel does not make the generator's frames".to_owned(),
                ));
            }
            if last_trigger.elapsed() > TRIGGER_RETRY_INTERVAL {
                self.send_trigger()?;
                last_trigger = Instant::now();
            }
            std::thread::yield_now();
        }
        Ok(())
    }
}

/// A veth pair with both interfaces in the calling thread's namespace. It is removed when a thread in that
/// namespace drops it, or when the namespace is deleted.
struct TriggerVeth;

impl TriggerVeth {
    fn create() -> Result<TriggerVeth, LabError> {
        let [trigger, generator] = TRIGGER_VETH_NAMES;
        run("ip", &["link", "add", trigger, "type", "veth", "peer", "name", generator])?;
        let veth = TriggerVeth;
        // Bring the sending interface up last, so that it has carrier and can transmit immediately.
        for ifname in TRIGGER_VETH_NAMES.into_iter().rev() {
            run("ip", &["link", "set", ifname, "up"])?;
        }
        Ok(veth)
    }
}

impl Drop for TriggerVeth {
    fn drop(&mut self) {
        if let Err(error) = run("ip", &["link", "del", TRIGGER_VETH_NAMES[0]]) {
            eprintln!("tidegate-lab: {error}");
        }
    }
}

pub(super) fn mac_to_u64(mac: [u8; 6]) -> u64 {
    mac.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
