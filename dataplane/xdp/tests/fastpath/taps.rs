//! Runs the TC program on tap devices, because a test run has no VLAN metadata, partial checksums or segmentation.
//! The kernel has processed a packet when the write returns.

use super::*;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use tidegate_xdp::port::{InterfaceInfo, PortSelector};

const VIRTIO_HEADER_LEN: usize = 10;

/// The work that the sender of a TCP or UDP packet has left to the kernel.
#[derive(Clone, Copy)]
pub(super) enum Offload {
    None,
    Checksum,
    /// The checksum, and segments with this much payload.
    Segments(u16),
}

struct Tap(File, InterfaceInfo);

impl Tap {
    fn new(name: &str) -> Tap {
        Tap::with_flags(name, 0)
    }

    fn with_flags(name: &str, flags: i32) -> Tap {
        let file = File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/net/tun")
            .unwrap();
        let mut request = [0u8; 40];
        request[..name.len()].copy_from_slice(name.as_bytes());
        request[16..18].copy_from_slice(
            &((libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | flags) as u16).to_ne_bytes(),
        );
        // SAFETY: `request` has the size and the layout of `struct ifreq`.
        assert_eq!(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) }, 0);
        assert!(
            std::process::Command::new("ip")
                .args(["link", "set", name, "mtu", "65000", "up"])
                .status()
                .unwrap()
                .success()
        );
        Tap(file, InterfaceInfo::find(&PortSelector::Name(name.into())).unwrap())
    }

    fn take_frames(&self) -> Vec<Vec<u8>> {
        let mut buffer = [0; 16_384];
        std::iter::from_fn(|| {
            (&self.0).read(&mut buffer).ok().map(|len| buffer[VIRTIO_HEADER_LEN..len].to_vec())
        })
        .collect()
    }
}

pub(super) struct Taps {
    ingress: [Tap; 2],
    egress: Tap,
    slow_path: Tap,
}

impl Taps {
    /// Moves the calling thread to a new network namespace, and creates the devices there.
    pub(super) fn new() -> Taps {
        // SAFETY: the call takes no pointers.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        Taps { ingress: ["in0", "in1"].map(Tap::new), egress: Tap::new("out"), slow_path: Tap::new("slow") }
    }

    /// Replaces the ingress devices with ones that have GRO, which verifies checksums. They need the programs again.
    pub(super) fn enable_gro(&mut self) {
        self.ingress = ["gro0", "gro1"].map(|name| Tap::with_flags(name, libc::IFF_NAPI));
    }

    pub(super) fn egress_ifindex(&self) -> u32 {
        self.egress.1.ifindex
    }

    pub(super) fn attach(&self, port: PortId, program: &mut XdpProgram, maps: &FastPathMaps) {
        program.attach_tc_for_test(&self.ingress[usize::from(port.0)].1, &self.slow_path.1, maps).unwrap();
    }

    /// Returns the segments that result from a packet, and whether the fast path forwarded them.
    pub(super) fn receive(&self, port: PortId, frame: &[u8], offload: Offload) -> (Vec<Vec<u8>>, bool) {
        let is_ipv4 = frame[12] == 8;
        let (start, is_tcp) = if is_ipv4 { (34, frame[23] == 6) } else { (54, frame[20] == 6) };
        let (kind, size) = match offload {
            Offload::None => ([0, 0], 0),
            Offload::Checksum => ([1, 0], 0),
            Offload::Segments(size) if is_tcp => ([1, if is_ipv4 { 1 } else { 4 }], size),
            Offload::Segments(size) => ([1, 5], size),
        };
        let fields =
            [frame.len().min(114) as u16, size, start, if is_tcp { 16 } else { 6 }].map(u16::to_le_bytes);
        (&self.ingress[usize::from(port.0)].0)
            .write_all(&[&kind, fields.as_flattened(), frame].concat())
            .unwrap();
        let forwarded = self.egress.take_frames();
        if forwarded.is_empty() { (self.slow_path.take_frames(), false) } else { (forwarded, true) }
    }
}
