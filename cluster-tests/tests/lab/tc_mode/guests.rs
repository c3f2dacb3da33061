//! Tests TC mode with hosts on the same machine, whose packets keep their sockets and partial checksums.

use std::net::UdpSocket;

use super::*;

/// The qdisc is added while the flow is already in the fast path.
#[lab_test]
fn queued_datagrams_release_their_socket() {
    let lab = tc_lab("tcsocket");
    let socket = lab.client().run(|| UdpSocket::bind("0.0.0.0:5000")).unwrap().unwrap();
    let _receiver = lab.server().run(|| UdpSocket::bind("0.0.0.0:5000")).unwrap().unwrap();
    socket.connect(lab.server_v4(5000)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket2::SockRef::from(&socket).set_send_buffer_size(20_000).unwrap();
    wait_until("the flow is offloaded", || {
        socket.send(b"?").is_ok() && lab.metric_sum("tidegate_express_packets_total", &[]) > 0
    });
    let shaper = "root tbf rate 8kbit burst 1600 limit 1000000";
    shell(&lab.node(), &format!("tc qdisc add dev inside {shaper}"));
    wait_until("the qdisc holds more than the socket could", || {
        shell(&lab.node(), &format!("tc qdisc del dev inside root; tc qdisc add dev inside {shaper}"));
        (0..100).all(|_| socket.send(&[0; 1_200]).is_ok())
    });
}

#[lab_test]
fn distrusted_partial_checksums_cross_the_pair() {
    let mut lab = tc_lab("tcguest");
    let file = lab.plan().nodes[0].dir.join("node.toml").display().to_string();
    shell(&lab.node(), &format!("sed -i '/^interface = .outside/a partial_checksums = false' {file}"));
    restart_with_hook(&mut lab, "auto");
    assert_bulk_tcp_is_offloaded(&lab);
    let file = format!("/sys/class/net/tgcut{}/statistics/tx_bytes", outside_port(&lab)["ifindex"]);
    assert!(shell(&lab.node(), &format!("cat {file}")).trim().parse::<u64>().unwrap() > 12_000_000);
    assert_eq!(lab.drop_count("l4_checksum").unwrap(), 0);
}

#[lab_test]
fn promiscuous_bridge_spares_the_workers() {
    let mut lab = tc_lab("tcpromisc");
    let file = lab.plan().nodes[0].dir.join("node.toml").display().to_string();
    shell(
        &lab.node(),
        &format!(
            "ip link add guests up promisc on type bridge; ip address add 10.81.9.1/24 dev guests
             ip link add leg up master guests type veth peer name eth9 netns {}
             printf '[[port]]\\nname = \"guests\"\\nzone = \"outside\"\\ninterface = \"guests\"\\n' >>{file}",
            lab.client().name()
        ),
    );
    shell(
        &lab.client(),
        "ip address add 10.81.9.2/24 dev eth9; ip link set eth9 up
         ip neighbour add 10.81.9.3 lladdr 02:00:00:00:00:03 dev eth9",
    );
    restart_with_hook(&mut lab, "auto");
    shell(&lab.client(), "ping -q -c 5 -i 0.01 -W 0.1 10.81.9.3 || true");
    wait_until("the program drops the frames", || {
        lab.metric_sum("tidegate_port_kernel_events_total", &[("cause", "drop_other_host")]) == 5
    });
    assert_eq!(lab.drop_count("not_for_us").unwrap(), 0);
}
