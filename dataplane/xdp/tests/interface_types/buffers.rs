//! How packet buffers are divided among the queues of all interfaces.

use crate::check_port;
use crate::support::traffic::{start_servers, udp_echo_succeeds};
use crate::support::{
    INSIDE_PORT, NodeSetup, OUTSIDE_PORT, RING_SIZES, RouterPipeline, VethLab, run_in_netns, run_ip,
    wait_for_fresh_stats, wait_until,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::route::PortId;
use tidegate_xdp::port::{PortSelector, PortSpec};
use tidegate_xdp::ports::{PortManager, PortSettings};

/// Returns the distinct numbers of receive buffers that the sockets hold.
fn distinct_rx_buffer_counts(ports: &PortManager<RouterPipeline>) -> BTreeSet<u32> {
    wait_for_fresh_stats(ports)[0]
        .sockets_by_ifindex_and_queue
        .values()
        .map(|socket| socket.rx_buffers_held_by_kernel)
        .collect()
}

/// Opens three idle interfaces with 16 queues each.
fn open_idle_interfaces(lab: &VethLab, ports: &Arc<PortManager<RouterPipeline>>) -> [PortId; 3] {
    [2, 3, 4].map(|number| {
        let queues = "numrxqueues 16 numtxqueues 16";
        run_ip(&format!(
            "-n {} link add idle{number} up {queues} type veth peer name far{number} {queues}",
            lab.node_netns
        ));
        let spec = PortSpec { id: PortId(number), selector: PortSelector::Name(format!("idle{number}")) };
        let ports = Arc::clone(ports);
        run_in_netns(&lab.node_netns, move || ports.open(&spec).map(drop)).unwrap();
        PortId(number)
    })
}

// Five interfaces with 16 queues each. The two that carry traffic are opened last.
#[root_test]
fn all_queues_get_equal_shares() {
    let lab = VethLab::new(16);
    start_servers(&lab);
    let settings = PortSettings { rings: RING_SIZES, sockets_per_worker: 80, ..PortSettings::default() };
    let ports = lab.start_with_setup(NodeSetup { settings, ..NodeSetup::default() });
    open_idle_interfaces(&lab, &ports);
    [OUTSIDE_PORT, INSIDE_PORT].into_iter().for_each(|port| lab.open(&ports, port));
    assert_eq!(distinct_rx_buffer_counts(&ports), [4096 / 2 / 80].into());
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 200));
}

#[root_test]
fn interfaces_with_256_queues_forward() {
    let lab = VethLab::new(256);
    start_servers(&lab);
    let settings = PortSettings { rings: RING_SIZES, sockets_per_worker: 512, ..PortSettings::default() };
    let ports =
        lab.start_with_setup(NodeSetup { settings, frames_per_worker: 32_768, ..NodeSetup::default() });
    [OUTSIDE_PORT, INSIDE_PORT].into_iter().for_each(|port| lab.open(&ports, port));
    assert_eq!(wait_for_fresh_stats(&ports)[0].sockets_by_ifindex_and_queue.len(), 512);
    assert!((0..20).all(|_| udp_echo_succeeds(&lab, "10.77.2.2", 200)));
}

// Interfaces appear after the start, so the first ones have taken more than their share.
#[root_test]
fn idle_queues_give_surplus_buffers_back() {
    let lab = VethLab::new(16);
    start_servers(&lab);
    let ports = lab.start_with_setup(NodeSetup::default());
    let idle = open_idle_interfaces(&lab, &ports);
    [OUTSIDE_PORT, INSIDE_PORT].into_iter().for_each(|port| lab.open(&ports, port));
    assert!(distinct_rx_buffer_counts(&ports).contains(&0));
    wait_until("every queue has buffers", || {
        idle.into_iter().for_each(|port| drop(check_port(&lab, &ports, port)));
        !distinct_rx_buffer_counts(&ports).contains(&0)
    });
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 200));
    assert!(ports.workers().audit_frames().unwrap().is_consistent());
}

#[root_test]
fn queue_without_buffers_is_reported() {
    let lab = VethLab::new(16);
    let ports = lab.start_with_setup(NodeSetup { frames_per_worker: 256, ..NodeSetup::default() });
    [OUTSIDE_PORT, INSIDE_PORT].into_iter().for_each(|port| lab.open(&ports, port));
    wait_until("the port reports a problem", || {
        check_port(&lab, &ports, INSIDE_PORT).traffic_loss_reason.is_some()
    });
    let fault = check_port(&lab, &ports, INSIDE_PORT).traffic_loss_reason.unwrap();
    assert!(fault.contains("no packet buffers for 16 ") && fault.contains("`frames.per_worker`"), "{fault}");
    assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).traffic_loss_reason, None);
}

// Two interfaces with one queue per worker. Fails if a socket registers the frames of other workers, or if a
// closed socket is still counted.
#[root_test]
fn kernel_memory_grows_linearly_with_workers() {
    let [one, four] = [1_u16, 4].map(|workers| {
        let lab = VethLab::new(workers.into());
        let ports = lab.start(workers);
        let kernel_memory = || {
            wait_for_fresh_stats(&ports);
            ports.socket_kernel_memory_bytes()
        };
        let both_ports = kernel_memory();
        let closing = Arc::clone(&ports);
        assert!(run_in_netns(&lab.node_netns, move || closing.close(INSIDE_PORT)).unwrap());
        assert_eq!(kernel_memory(), both_ports / 2);
        both_ports
    });
    assert!(one > 0);
    assert_eq!(four, 4 * one);
}
