//! XDP modes and socket modes, and how an interface gets back to the best one.

use crate::look;
use crate::support::traffic::{echo, serve};
use crate::support::{INSIDE, OUTSIDE, RINGS, Setup, VethLab, eventually, ip, program_on, shell};
use tidegate_xdp::XdpMode;
use tidegate_xdp::ports::PortSettings;
use tidegate_xdp::socket::SocketMode;

#[root_test]
fn zero_copy_falls_back_with_a_note() {
    let lab = VethLab::new(2);
    serve(&lab);
    let settings = PortSettings { rings: RINGS, socket_mode: SocketMode::ZeroCopy, sockets_per_worker: 4 };
    let ports = lab.start_with(Setup { settings, frame_bytes: 4096, ..Setup::default() });
    ip(&format!("-n {} link set p1 mtu 3400", lab.node));
    [OUTSIDE, INSIDE].into_iter().for_each(|port| lab.open(&ports, port));
    for (port, reason) in [
        (OUTSIDE, "its driver rejected zero-copy mode"),
        (INSIDE, "the MTU is above the zero-copy limit of 3046"),
    ] {
        assert_eq!(ports.modes(port), Some((XdpMode::Driver, SocketMode::Copy)));
        let notes = ports.mode_notes(port).concat();
        assert!(notes.contains("uses AF_XDP copy mode") && notes.contains(reason), "{notes}");
    }
    assert!(echo(&lab, "10.77.2.2", 16));
    assert!(ports.workers().frame_audit().unwrap().is_whole());
}

// A veth refuses native XDP while its other end has a large MTU.
#[root_test]
fn native_mode_is_retried_once_after_a_change() {
    for change in ["ethtool -K p0 rx off", "ip link set p0 mtu 1400"] {
        let lab = VethLab::new(1);
        ip(&format!("-n {} link set e0 mtu 9000", lab.client));
        let ports = lab.start(1);
        ip(&format!("-n {} link set e0 mtu 1400", lab.client));
        assert_eq!(look(&lab, &ports, OUTSIDE).mended, None, "nothing has changed on the interface itself");
        assert_eq!(ports.modes(OUTSIDE), Some((XdpMode::Generic, SocketMode::Copy)));
        assert!(shell(&lab.node, change).0);
        assert!(look(&lab, &ports, OUTSIDE).mended.is_some(), "{change}");
        assert_eq!(ports.modes(OUTSIDE), Some((XdpMode::Driver, SocketMode::Copy)), "{change}");
        assert_eq!((look(&lab, &ports, OUTSIDE).mended, ports.mode_notes(OUTSIDE)), (None, vec![]));
    }
}

#[root_test]
fn native_retries_are_limited() {
    let lab = VethLab::new(1);
    ip(&format!("-n {} link set e0 mtu 9000", lab.client));
    let ports = lab.start(1);
    let is_given_up = [1400, 1410, 1420, 1430].map(|mtu| {
        ip(&format!("-n {} link set p0 mtu {mtu}", lab.node));
        look(&lab, &ports, OUTSIDE);
        ports.mode_notes(OUTSIDE).concat().contains("retry limit for native XDP")
    });
    assert_eq!(is_given_up, [false, false, false, true]);
}

#[root_test]
fn link_up_replaces_the_program_once() {
    let lab = VethLab::new(1);
    serve(&lab);
    let ports = lab.start(1);
    // The second replacement reuses a program that is already loaded.
    for _ in 0..3 {
        let before = program_on(&lab, "p0");
        ip(&format!("-n {} link set p0 down", lab.node));
        ip(&format!("-n {} link set p0 up", lab.node));
        look(&lab, &ports, OUTSIDE);
        let after = program_on(&lab, "p0");
        assert!(after != before && after.contains("tidegate_xdp"), "{before} became {after}");
        assert_eq!(look(&lab, &ports, OUTSIDE).mended, None);
        assert_eq!(program_on(&lab, "p0"), after);
        eventually("the sockets still receive", || echo(&lab, "10.77.2.2", 4));
    }
}
