//! Measures what iperf3 gets through a bandwidth limit (`docs/internals/benchmarks.md#bandwidth-limits`).

use std::collections::VecDeque;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::process::Stdio;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{PacketSocket, UdpEcho};

use crate::common::{TestLab, now, sleep, start_lab, wait_until};

const SECONDS: u32 = 30;

/// Routes the server's packets into a veth pair, and returns the sockets that take them from there to the real link.
fn divert_server(lab: &TestLab) -> [PacketSocket; 2] {
    let (server, node_mac) = (lab.server(), PacketSocket::open_sender(&lab.node(), "inside").unwrap().mac());
    let (gateway, node_mac) = ("10.81.2.1", node_mac.map(|it| format!("{it:02x}")).join(":"));
    let script = format!(
        "ip link add delay0 up type veth peer name delay1; ip link set delay1 up
         ethtool -K delay0 tx off tso off gso off; sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0
         ip neighbour add {gateway} lladdr {node_mac} dev delay0
         ip route replace 10.81.1.0/24 via {gateway} dev delay0 onlink src 10.81.2.10"
    );
    let output = run_in(Some(&server), "sh", &["-ec", &script]).unwrap();
    assert!(output.success, "{output:?}");
    let input = PacketSocket::open(&server, "delay1").unwrap();
    setsockopt(&input, RcvBufForce, &(64 << 20)).unwrap();
    [input, PacketSocket::open_sender(&server, "eth0").unwrap()]
}

fn relay([input, output]: &[PacketSocket; 2], delay: Duration, stop: &StopFlag) {
    let (mut queue, mut buffer) = (VecDeque::new(), [0; 2048]);
    while !stop.is_set() {
        while let Some(length) = input.try_receive(&mut buffer).unwrap() {
            buffer[6..12].copy_from_slice(&output.mac());
            queue.push_back((now() + delay, buffer[..length].to_vec()));
        }
        let due = queue.partition_point(|(at, _)| *at <= now());
        // A full link loses the frame.
        queue.drain(..due).for_each(|(_, frame)| drop(output.send(&frame)));
        let wait = queue.front().map_or(delay, |(at, _)| at.saturating_duration_since(now()));
        ppoll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], Some(wait.into()), None).unwrap();
    }
}

/// Returns the Mbit/s that iperf3's receiver gets for the client's address number `host`, and how many of its name
/// lookups fail meanwhile.
fn measure(lab: &TestLab, host: usize, options: &str) -> (f64, usize) {
    let (address, port) = (format!("10.81.1.{}", 10 + host), (5201 + host).to_string());
    let mut server = lab.server().command("iperf3");
    let mut server = server.args(["-s", "-1", "-p", &port]).stdout(Stdio::null()).spawn().unwrap();
    wait_until("iperf3 listens", || {
        run_in(Some(&lab.server()), "ss", &["-Hltn"]).unwrap().stdout.contains(&port)
    });
    let arguments = format!("--json -c 10.81.2.10 -p {port} -B {address} -t {SECONDS} {options}");
    let mut client = lab.client().command("iperf3");
    let client = client.args(arguments.split(' ')).stdout(Stdio::piped()).spawn().unwrap();
    let look_up = || {
        let socket = lab.client().run(|| UdpSocket::bind((&*address, 0))).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        socket.send_to(&[0; 100], lab.server_v4(53)).unwrap();
        socket.recv(&mut [0; 100]).is_ok()
    };
    let (output, failed_lookups) = std::thread::scope(|scope| {
        let output = scope.spawn(|| client.wait_with_output().unwrap());
        let lookups = (0..3 * SECONDS).inspect(|_| sleep(Duration::from_millis(300)));
        let failed = lookups.filter(|_| !look_up()).count();
        (output.join().unwrap(), failed)
    });
    let _ = server.kill();
    server.wait().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let received = report["end"]["sum_received"]["bits_per_second"].as_f64();
    (received.unwrap_or_else(|| panic!("{options}: {}", report["error"])) / 1e6, failed_lookups)
}

/// Runs every case, for `hosts_at_once` hosts side by side.
fn assert_accurate(mbit_per_s: u32, hosts_at_once: usize) {
    let rates = format!("{{ upload = '{mbit_per_s}M', download = '{mbit_per_s}M' }}");
    let lab = start_lab(&format!("bw{mbit_per_s}"), |spec| {
        (spec.extra_client_addresses, spec.no_fastpath_reason) = (7, None);
        let limit = format!("limit = 'each'\n[[limit]]\nname = 'each'\nbandwidth_per_source = {rates}\n");
        spec.policy = Some(format!("{DEFAULT_POLICY}{limit}"));
    });
    let (sockets, _resolver) =
        (divert_server(&lab), UdpEcho::start(&lab.server(), lab.server_v4(53)).unwrap());
    let cases: Vec<String> = ["-P8 -C cubic", "-P8 -C bbr", "-P1 -C cubic", "-P1 -C bbr"]
        .into_iter()
        .flat_map(|options| [options.to_owned(), format!("{options} -R")])
        .collect();
    let mut misses = Vec::new();
    for (round_trip_ms, group) in
        [1, 40].into_iter().flat_map(|ms| cases.chunks(hosts_at_once).map(move |it| (ms, it)))
    {
        let (stop, lab) = (StopFlag::default(), &lab);
        let results: Vec<_> = std::thread::scope(|scope| {
            scope.spawn(|| relay(&sockets, Duration::from_millis(round_trip_ms), &stop));
            let hosts: Vec<_> = group
                .iter()
                .enumerate()
                .map(|(host, it)| scope.spawn(move || measure(lab, host, it)))
                .collect();
            let results = hosts.into_iter().map(|it| it.join()).collect();
            stop.set();
            results
        });
        for (options, result) in group.iter().zip(results) {
            let (received, failed_lookups) = result.unwrap();
            let percent = 100.0 * received / f64::from(mbit_per_s);
            let row = format!(
                "{mbit_per_s} Mbit/s, {round_trip_ms} ms, {options}: {percent:.0} %, {failed_lookups} lookups lost"
            );
            println!("{row}");
            if percent > 105.0 || percent < 75.0 && options.starts_with("-P8") || failed_lookups > 0 {
                misses.push(row);
            }
        }
    }
    assert_eq!(misses, [""; 0]);
}

mod soak {
    use super::*;

    #[lab_test]
    #[ignore = "slow: run `make soak`"]
    fn hosts_get_2_mbit() {
        assert_accurate(2, 8);
    }

    #[lab_test]
    #[ignore = "slow: run `make soak`"]
    fn hosts_get_10_mbit() {
        assert_accurate(10, 8);
    }

    #[lab_test]
    #[ignore = "slow: run `make soak`"]
    fn hosts_get_200_mbit() {
        assert_accurate(200, 2);
    }
}
