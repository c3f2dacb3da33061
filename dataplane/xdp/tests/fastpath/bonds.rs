//! Tests for bonds on the XDP fast path.

use super::tcp::drive::FastPathDriver;
use super::*;
use std::process::Command;

const LOOPBACK_IFINDEX: u32 = 1;
const DELETED_IFINDEX: u32 = 100;

fn run_ip(args: &str) {
    assert!(Command::new("ip").args(args.split(' ')).status().unwrap().success(), "ip {args}");
}

/// Returns the index of the member that must transmit an untagged TCP or UDP frame.
fn expected_member(frame: &[u8], member_count: u32) -> u32 {
    let addresses_and_ports = if frame[12..14] == [8, 0] { &frame[26..38] } else { &frame[22..58] };
    let words = addresses_and_ports.chunks(4).map(|word| u32::from_ne_bytes(word.try_into().unwrap()));
    let x = words.fold(0, |x, word| x ^ word);
    let x = (x ^ (x >> 16)).wrapping_mul(0x9e37_79b1);
    let x = (x ^ (x >> 15)).wrapping_mul(0x85eb_ca6b);
    ((x >> 16) * member_count) >> 16
}

/// Two bonds whose odd members have been deleted. A test run does not report the target of a redirect, but
/// the program drops the frames for a deleted device, so the verdict reveals which members it chooses.
struct Bonds {
    fastpath: KernelFastPath,
    member_count: u32,
    /// The number of frames that were sent to even members and to odd members.
    frame_counts: [u32; 2],
}

impl Bonds {
    /// Must be called in a private network namespace.
    fn new(member_count: u32) -> Bonds {
        let mut fastpath = KernelFastPath::at_hook(Hook::Xdp, 64, 1);
        run_ip(&format!("link add name member index {DELETED_IFINDEX} type veth peer name peer"));
        let members: Vec<u32> =
            [LOOPBACK_IFINDEX, DELETED_IFINDEX].into_iter().cycle().take(member_count as usize).collect();
        for port in PORTS {
            fastpath.maps.enable_vlan_egress(port, &members, None, port_mac(port).0, 0).unwrap();
        }
        run_ip("link del member");
        Bonds { fastpath, member_count, frame_counts: [0; 2] }
    }
}

impl FastPathDriver for Bonds {
    fn attach(&mut self, engine: &mut Engine) {
        self.fastpath.attach(engine);
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let input = frame.clone();
        let verdict = self.fastpath.programs[usize::from(port.0)].test_run(frame).unwrap();
        if *frame == input {
            return false;
        }
        let is_odd = !expected_member(frame, self.member_count).is_multiple_of(2);
        assert_eq!(verdict, if is_odd { TestRunVerdict::Dropped } else { TestRunVerdict::Redirected });
        self.frame_counts[usize::from(is_odd)] += 1;
        true
    }
}

/// Odd seeds use NAT, and all use IPv4 and IPv6.
#[root_test]
fn member_follows_hash_of_outgoing_packet() {
    let test = || {
        // SAFETY: `unshare` takes no pointers, and affects only this thread.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        let mut totals = [0u32; 2];
        for (seed, member_count) in [(1, 2), (2, 2), (3, 3), (4, 3), (5, 16), (6, 16), (7, 5), (8, 5)] {
            let mut bonds = Bonds::new(member_count);
            compare_with_engine(&mut bonds, seed);
            totals = [0, 1].map(|parity: usize| totals[parity] + bonds.frame_counts[parity]);
        }
        assert!(!totals.contains(&0), "only even or only odd members were chosen: {totals:?}");
    };
    std::thread::spawn(test).join().unwrap();
}

/// Calls a function with each frame before offering the frame to the fast path.
struct WithProbe(KernelFastPath, fn(&mut KernelFastPath, PortId, &[u8]));

impl FastPathDriver for WithProbe {
    fn attach(&mut self, engine: &mut Engine) {
        self.0.attach(engine);
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        (self.1)(&mut self.0, port, frame);
        self.0.forward(port, frame)
    }
}

fn assert_not_forwarded(fastpath: &mut KernelFastPath, port: PortId, frame: &[u8]) {
    let mut output = frame.to_vec();
    assert!(!fastpath.forward(port, &mut output));
    assert_eq!(output, frame);
}

#[root_test]
fn inactive_member_skips_fastpath() {
    let mut driver = WithProbe(KernelFastPath::at_hook(Hook::Xdp, 64, 1), |fastpath, port, frame| {
        fastpath.programs[usize::from(port.0)].set_receives_transit(false).unwrap();
        assert_not_forwarded(fastpath, port, frame);
        fastpath.programs[usize::from(port.0)].set_receives_transit(true).unwrap();
    });
    compare_with_engine(&mut driver, 1);
}

#[root_test]
fn bond_without_active_members_takes_slow_path() {
    let mut driver = WithProbe(KernelFastPath::at_hook(Hook::Xdp, 64, 1), |fastpath, port, frame| {
        let egress = PortId(1 - port.0);
        fastpath.maps.enable_vlan_egress(egress, &[], None, port_mac(egress).0, 0).unwrap();
        assert_not_forwarded(fastpath, port, frame);
        fastpath.maps.enable_vlan_egress(egress, &[LOOPBACK_IFINDEX], None, port_mac(egress).0, 0).unwrap();
    });
    compare_with_engine(&mut driver, 1);
}
