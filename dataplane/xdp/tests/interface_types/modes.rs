//! XDP modes and socket modes, and how an interface gets back to the best one.

use crate::check_port;
use crate::support::traffic::{start_servers, udp_echo_succeeds};
use crate::support::{
    INSIDE_PORT, NodeSetup, OUTSIDE_PORT, RING_SIZES, VethLab, attached_program, run_in_netns, run_ip,
    run_shell, wait_until,
};
use tidegate_xdp::Hook;
use tidegate_xdp::ports::PortSettings;
use tidegate_xdp::socket::SocketMode;

#[root_test]
fn zero_copy_falls_back_with_a_note() {
    let lab = VethLab::new(2);
    start_servers(&lab);
    let settings = PortSettings {
        rings: RING_SIZES,
        socket_mode: SocketMode::ZeroCopy,
        sockets_per_worker: 4,
        ..PortSettings::default()
    };
    let ports = lab.start_with_setup(NodeSetup { settings, frame_bytes: 4096, ..NodeSetup::default() });
    run_ip(&format!("-n {} link set p1 mtu 3400", lab.node_netns));
    [OUTSIDE_PORT, INSIDE_PORT].into_iter().for_each(|port| lab.open(&ports, port));
    for (port, reason) in [
        (OUTSIDE_PORT, "its driver rejected zero-copy mode"),
        (INSIDE_PORT, "the MTU is above the zero-copy limit of 3046"),
    ] {
        assert_eq!(ports.xdp_and_socket_modes(port), Some((Hook::Xdp, SocketMode::Copy)));
        let notes = ports.mode_fallback_reasons(port).concat();
        assert!(notes.contains("uses AF_XDP copy mode") && notes.contains(reason), "{notes}");
    }
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 16));
    assert!(ports.workers().audit_frames().unwrap().is_consistent());
}

// A veth refuses native XDP while its other end has a large MTU.
#[root_test]
fn native_mode_is_retried_once_after_a_change() {
    for change in ["ethtool -K p0 rx off", "ip link set p0 mtu 1400"] {
        let lab = VethLab::new(1);
        run_ip(&format!("-n {} link set e0 mtu 9000", lab.client_netns));
        let ports = lab.start(1);
        run_ip(&format!("-n {} link set e0 mtu 1400", lab.client_netns));
        assert_eq!(
            check_port(&lab, &ports, OUTSIDE_PORT).repair_message,
            None,
            "nothing has changed on the interface itself"
        );
        assert_eq!(ports.xdp_and_socket_modes(OUTSIDE_PORT), Some((Hook::Tc, SocketMode::Copy)));
        assert!(run_shell(&lab.node_netns, change).0);
        assert!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message.is_some(), "{change}");
        assert_eq!(ports.xdp_and_socket_modes(OUTSIDE_PORT), Some((Hook::Xdp, SocketMode::Copy)), "{change}");
        assert_eq!(
            (
                check_port(&lab, &ports, OUTSIDE_PORT).repair_message,
                ports.mode_fallback_reasons(OUTSIDE_PORT)
            ),
            (None, vec![])
        );
    }
}

#[root_test]
fn native_retries_are_limited() {
    let lab = VethLab::new(1);
    run_ip(&format!("-n {} link set e0 mtu 9000", lab.client_netns));
    let ports = lab.start(1);
    let hit_retry_limit = [1400, 1410, 1420, 1430].map(|mtu| {
        run_ip(&format!("-n {} link set p0 mtu {mtu}", lab.node_netns));
        check_port(&lab, &ports, OUTSIDE_PORT);
        ports.mode_fallback_reasons(OUTSIDE_PORT).concat().contains("retry limit for native XDP")
    });
    assert_eq!(hit_retry_limit, [false, false, false, true]);
}

#[root_test]
fn link_up_replaces_the_program_once() {
    let lab = VethLab::new(1);
    start_servers(&lab);
    let ports = lab.start(1);
    // The second replacement reuses a program that is already loaded.
    for _ in 0..3 {
        let before = attached_program(&lab, "p0");
        run_ip(&format!("-n {} link set p0 down", lab.node_netns));
        run_ip(&format!("-n {} link set p0 up", lab.node_netns));
        check_port(&lab, &ports, OUTSIDE_PORT);
        let after = attached_program(&lab, "p0");
        assert!(after != before && after.contains("tidegate_xdp"), "{before} became {after}");
        assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message, None);
        assert_eq!(attached_program(&lab, "p0"), after);
        wait_until("the sockets still receive", || udp_echo_succeeds(&lab, "10.77.2.2", 4));
    }
}

#[root_test]
fn peer_gro_alone_switches_nothing() {
    let lab = VethLab::new(1);
    assert!(run_shell(&lab.client_netns, "ethtool -K e0 gro off").0);
    let ports = lab.start(1);
    for (netns, change) in
        [(&lab.node_netns, "ip link set p0 mtu 1400"), (&lab.client_netns, "ethtool -K e0 gro on")]
    {
        assert!(run_shell(netns, change).0);
        assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message, None, "{change}");
        assert_eq!(ports.xdp_and_socket_modes(OUTSIDE_PORT), Some((Hook::Tc, SocketMode::Copy)));
    }
}

#[root_test]
fn second_daemon_does_not_take_over_at_either_hook() {
    for [first_gro, second_gro] in [["off", "off"], ["off", "on"], ["on", "off"]] {
        let lab = VethLab::new(1);
        start_servers(&lab);
        let set_gro = |gro| assert!(run_shell(&lab.client_netns, &format!("ethtool -K e0 gro {gro}")).0);
        set_gro(first_gro);
        let (_first, second) = (lab.start(1), lab.start_without_ports(1));
        set_gro(second_gro);
        let error = run_in_netns(&lab.node_netns, move || second.open(&VethLab::port_spec(OUTSIDE_PORT)))
            .unwrap_err();
        assert!(error.to_string().contains("the queue is in use"), "{error}");
        assert!(udp_echo_succeeds(&lab, "10.77.2.2", 4));
    }
}
