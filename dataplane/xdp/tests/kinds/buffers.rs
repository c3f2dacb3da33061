//! How packet buffers are divided among the queues of all interfaces.

use crate::look;
use crate::support::traffic::{echo, serve};
use crate::support::{INSIDE, OUTSIDE, RINGS, Router, Setup, VethLab, eventually, ip, new_figures, within};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::route::PortId;
use tidegate_xdp::port::{PortSelector, PortSpec};
use tidegate_xdp::ports::{OpenPorts, PortSettings};

/// Returns the distinct numbers of receive buffers that the sockets hold.
fn shares(ports: &OpenPorts<Router>) -> BTreeSet<u32> {
    new_figures(ports)[0].sockets.values().map(|socket| socket.rx_buffers).collect()
}

/// Opens three idle interfaces with 16 queues each.
fn open_idle_interfaces(lab: &VethLab, ports: &Arc<OpenPorts<Router>>) -> [PortId; 3] {
    [2, 3, 4].map(|number| {
        let queues = "numrxqueues 16 numtxqueues 16";
        ip(&format!(
            "-n {} link add idle{number} up {queues} type veth peer name far{number} {queues}",
            lab.node
        ));
        let spec = PortSpec { id: PortId(number), selector: PortSelector::Name(format!("idle{number}")) };
        let ports = Arc::clone(ports);
        within(&lab.node, move || ports.open(&spec).map(drop)).unwrap();
        PortId(number)
    })
}

// Five interfaces with 16 queues each. The two that carry traffic are opened last.
#[root_test]
fn all_queues_get_equal_shares() {
    let lab = VethLab::new(16);
    serve(&lab);
    let settings = PortSettings { rings: RINGS, sockets_per_worker: 80, ..PortSettings::default() };
    let ports = lab.start_with(Setup { settings, ..Setup::default() });
    open_idle_interfaces(&lab, &ports);
    [OUTSIDE, INSIDE].into_iter().for_each(|port| lab.open(&ports, port));
    assert_eq!(shares(&ports), [4096 / 2 / 80].into());
    assert!(echo(&lab, "10.77.2.2", 200));
}

// The same interfaces appear after the start, so the first ones have taken more than their share.
#[root_test]
fn idle_queues_give_surplus_buffers_back() {
    let lab = VethLab::new(16);
    serve(&lab);
    let ports = lab.start_with(Setup::default());
    let idle = open_idle_interfaces(&lab, &ports);
    [OUTSIDE, INSIDE].into_iter().for_each(|port| lab.open(&ports, port));
    assert!(shares(&ports).contains(&0));
    eventually("every queue has buffers", || {
        idle.into_iter().for_each(|port| drop(look(&lab, &ports, port)));
        !shares(&ports).contains(&0)
    });
    assert!(echo(&lab, "10.77.2.2", 200));
    assert!(ports.workers().frame_audit().unwrap().is_whole());
}

#[root_test]
fn queue_without_buffers_is_reported() {
    let lab = VethLab::new(16);
    let ports = lab.start_with(Setup { frames_per_worker: 256, ..Setup::default() });
    [OUTSIDE, INSIDE].into_iter().for_each(|port| lab.open(&ports, port));
    eventually("the port reports a problem", || look(&lab, &ports, INSIDE).trouble.is_some());
    let trouble = look(&lab, &ports, INSIDE).trouble.unwrap();
    assert!(
        trouble.contains("no packet buffers for 16 ") && trouble.contains("`frames.per_worker`"),
        "{trouble}"
    );
    assert_eq!(look(&lab, &ports, OUTSIDE).trouble, None);
}
