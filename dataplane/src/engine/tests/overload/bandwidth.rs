//! Tests `bandwidth` and `bandwidth_per_source`. The limited hosts are in the zone `outside`.

use super::*;
use crate::engine::tests::fragments::split_into_fragments;
use crate::engine::tests::ftp::{CONTROL_ONLY_POLICY, ControlConnection, PORT_COMMAND};
use crate::fastpath::FastPathMemory;
use tidegate_test_support::SeededRng;

/// 1,000 bytes per millisecond, with a burst of 250 packets of 1,000 bytes.
const UPLOAD: &str = "bandwidth_per_source = { upload = '8Mbit/s' }";
const DOWNLOAD: &str = "bandwidth_per_source = { download = '8Mbit/s' }";
const BURST: usize = 250;
const POLICED: Verdict = Verdict::Drop(DropReason::BandwidthLimit);

fn limited_lab(keys: &str) -> EngineLab {
    EngineLab::new(&policy_limiting_outside(keys), 10_000)
}

fn datagram(source: &str, destination: &str, [from, to]: [u16; 2], ip_len: u16) -> Vec<u8> {
    let mut l4 = [from, to, ip_len - 20, 0].map(u16::to_be_bytes).concat();
    l4.resize(usize::from(ip_len) - 20, 0x5a);
    let mut frame = ipv4(source, destination, 64, proto::UDP, Some(6), &l4);
    frame[..6].copy_from_slice(&port_mac(interface_of(ip(source))).0);
    frame
}

fn upload(source: &str) -> Vec<u8> {
    datagram(source, SERVER, [4000, 5000], 1000)
}

fn download() -> Vec<u8> {
    datagram(SERVER, CLIENT, [5000, 4000], 1000)
}

/// Sends the frame 2,000 times in one millisecond, and returns how often it passes.
fn count_passing(lab: &mut EngineLab, port: PortId, frame: &[u8]) -> usize {
    let verdicts = (0..2_000).map(|_| lab.verdict(port, frame.to_vec()));
    verdicts
        .filter(|it| *it != POLICED)
        .inspect(|it| assert!(matches!(it, Verdict::Transmit(_)), "{it:?}"))
        .count()
}

#[test]
fn each_source_and_direction_has_its_own_rate() {
    let mut lab = limited_lab("bandwidth_per_source = { upload = '8Mbit/s', download = '16Mbit/s' }");
    assert_eq!(count_passing(&mut lab, OUT, &upload(CLIENT)), 2 + BURST);
    assert_eq!(count_passing(&mut lab, IN, &download()), 2 + 2 * BURST);
    let session = lab.only_session();
    assert_eq!(session.directions.map(|it| (it.packets, it.bytes)), [(252, 252_000), (502, 502_000)]);
    assert!(session.bandwidth_limit.is_some());
    assert_eq!(count_passing(&mut lab, OUT, &upload("10.1.0.3")), 2 + BURST);
    assert_eq!(count_passing(&mut lab, IN, &datagram(SERVER, CLIENT, [7, 7], 1000)), 2_000, "another zone");
    lab.wait_ms(100);
    assert_eq!(count_passing(&mut lab, OUT, &upload(CLIENT)), 100);
    assert_eq!(lab.engine.forwarder.recent_drops_for_host(ip(CLIENT)), []);
    assert_eq!(lab.take_limit_hits(), []);
}

#[test]
fn total_is_not_spent_on_the_excess_of_one_source() {
    let mut lab = limited_lab(&format!("{UPLOAD}\nbandwidth = {{ upload = '20Mbit/s' }}"));
    let passed = ["10.1.0.2", "10.1.0.3", "10.1.0.4"].map(|it| count_passing(&mut lab, OUT, &upload(it)) - 2);
    assert_eq!(passed, [BURST, BURST, BURST / 2]);
    lab.wait_ms(50);
    assert_eq!(count_passing(&mut lab, OUT, &upload("10.1.0.4")), BURST / 2, "it did not pay for its drops");
}

#[test]
fn log_only_counts_what_would_be_dropped() {
    let usage = |keys: &str| {
        let mut lab = limited_lab(keys);
        let passed = count_passing(&mut lab, OUT, &upload(CLIENT));
        lab.set_policy(&policy_limiting_outside(&format!("{keys}\nsyn_flood = 5")));
        let usage = lab.engine.shard_state.inspector().bandwidth_usage().remove(0);
        (passed, [usage.within, usage.dropped, usage.logged])
    };
    assert_eq!(usage(UPLOAD), (252, [[252_000, 0], [1_748_000, 0], [0, 0]]));
    assert_eq!(usage(&format!("{UPLOAD}\nlog_only = true")), (2_000, [[252_000, 0], [0, 0], [1_748_000, 0]]));
}

#[test]
fn saturated_host_resolves_connects_and_acknowledges() {
    let mut lab = limited_lab("bandwidth_per_source = { upload = '8Mbit/s', download = '8Mbit/s' }");
    count_passing(&mut lab, OUT, &upload(CLIENT));
    count_passing(&mut lab, IN, &download());
    lab.connect(4001, 80);
    assert_eq!(lab.verdict(OUT, tcp(true, 4001, 80, ACK, 1001, 5001, 1)), POLICED);
    // Each allowance has a burst of 32,000 bytes, and a flood of one kind leaves the other alone.
    assert_eq!(count_passing(&mut lab, OUT, &tcp(true, 4001, 80, ACK, 1001, 5001, 0)), 800);
    assert_eq!(lab.verdict(OUT, tcp(true, 4001, 80, RST, 1001, 0, 0)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(OUT, udp(true, 4002, 53, 40)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, udp(false, 4002, 53, 400)), Verdict::Transmit(OUT));
    let error = icmp_error(CLIENT, SERVER, 3, 4, &download());
    // The errors get what the opening packets above have left of the allowance.
    assert_eq!(count_passing(&mut lab, OUT, &error), (32_000 - 2 * 1_000 - 3 * 40 - 68_usize).div_ceil(56));
}

#[test]
fn scanning_host_leaves_the_allowance_of_the_total_to_others() {
    let mut lab = limited_lab(&format!("{UPLOAD}\nbandwidth = {{ upload = '80Mbit/s' }}"));
    for port in 1..300 {
        lab.verdict(OUT, datagram(CLIENT, SERVER, [port, 53], 1000));
    }
    for host in 10..22 {
        count_passing(&mut lab, OUT, &upload(&format!("10.1.0.{host}")));
    }
    assert_eq!(count_passing(&mut lab, OUT, &upload("10.1.0.3")), 2);
}

#[test]
fn upload_limit_leaves_room_to_acknowledge_unlimited_downloads() {
    let mut lab = limited_lab(UPLOAD);
    count_passing(&mut lab, OUT, &upload(CLIENT));
    lab.connect(4001, 80);
    assert_eq!(count_passing(&mut lab, OUT, &tcp(true, 4001, 80, ACK, 1001, 5001, 0)), 2_000);
}

#[test]
fn tunnel_traffic_is_policed() {
    let tunnel = "[[zone]]\nname = 'tunnel'\nlimit = 'public'";
    let mut lab =
        limited_lab(&format!("bandwidth_per_source = {{ upload = '8M', download = '8M' }}\n{tunnel}"));
    lab.set_routes(RoutingSetup { server_port: TUNNEL_PORT, ..RoutingSetup::default() });
    let mut request = download();
    request[..6].copy_from_slice(&port_mac(TUNNEL_PORT).0);
    assert_eq!(count_passing(&mut lab, TUNNEL_PORT, &request), 2 + BURST);
    assert_eq!(count_passing(&mut lab, OUT, &upload(CLIENT)), 2 + BURST);
}

#[test]
fn segments_outside_the_window_spend_nothing() {
    let mut lab = limited_lab(UPLOAD);
    lab.connect(4000, 80);
    for _ in 0..500 {
        let verdict = lab.verdict(OUT, tcp(true, 4000, 80, ACK, 900_000_000, 5001, 960));
        assert_eq!(verdict, Verdict::Drop(DropReason::TcpOutOfWindow));
    }
    assert_eq!(count_passing(&mut lab, OUT, &tcp(true, 4000, 80, ACK, 1001, 5001, 960)), BURST);
}

#[test]
fn datagrams_pass_or_fail_whole() {
    let mut lab = limited_lab(UPLOAD);
    let fragments = split_into_fragments(&datagram(CLIENT, SERVER, [4000, 5000], 4_940), 984);
    let mut passed = 0;
    for _ in 0..1_000 {
        let verdicts: Vec<_> = fragments.iter().map(|it| lab.verdict(OUT, it.clone())).collect();
        assert!(verdicts.iter().all(|it| *it == verdicts[0]), "{verdicts:?}");
        passed += usize::from(verdicts[0] != POLICED);
        lab.wait_ms(1);
    }
    assert!((245..=252).contains(&passed), "{passed}");
}

#[test]
fn active_ftp_is_charged_to_the_client() {
    let limit = format!("{CONTROL_ONLY_POLICY}limit = 'slow'\n[[limit]]\nname = 'slow'\n{DOWNLOAD}\n");
    let mut lab = EngineLab::new(&limit, 100);
    ControlConnection::open(&mut lab, 4000).send_from_client(&mut lab, PORT_COMMAND);
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, SYN, 5000, 0, 0)), Verdict::Transmit(OUT));
    assert_eq!(lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 1000, 5001, 0)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, ACK, 5001, 1001, 0)), Verdict::Transmit(OUT));
    assert_eq!(count_passing(&mut lab, IN, &tcp(false, 50_000, 20, ACK, 5001, 1001, 960)), BURST);
    assert_eq!(count_passing(&mut lab, IN, &tcp(false, 4000, 21, ACK, 5001, 1001, 960)), 1, "they share it");
}

#[test]
fn running_session_follows_the_policy_and_leaves_the_fast_path() {
    let (mut lab, fastpath) = (limited_lab("syn_flood = 9"), FastPathMemory::for_test(10_000));
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    let mut observe = |keys: &str| {
        lab.set_policy(&policy_limiting_outside(keys));
        let passed =
            [(OUT, upload(CLIENT)), (IN, download())].map(|(port, it)| count_passing(&mut lab, port, &it));
        (passed, lab.only_session().directions.map(|it| fastpath.simulate_forward(&it.tuple, 1000, None)))
    };
    assert_eq!(observe("syn_flood = 9"), ([2_000, 2_000], [true, true]));
    assert_eq!(observe(DOWNLOAD), ([2_000, BURST], [true, false]));
    assert_eq!(observe(UPLOAD), ([BURST, 2_000], [false, true]));
    assert_eq!(observe(UPLOAD), ([0, 2_000], [false, true]), "a reload grants no burst");
    assert_eq!(observe(&format!("{UPLOAD}\nlog_only = true")), ([2_000, 2_000], [false, true]));
    assert_eq!(observe("syn_flood = 9"), ([2_000, 2_000], [true, true]));
}

#[test]
fn replica_is_policed_after_a_takeover() {
    let mut cluster = EngineCluster::with_policy(2, &policy_limiting_outside(UPLOAD));
    count_passing(&mut cluster.nodes[0], OUT, &upload(CLIENT));
    cluster.wait_ms(100);
    assert!(cluster.nodes[1].only_session().bandwidth_limit.is_some());
    assert_eq!(count_passing(&mut cluster.nodes[1], OUT, &upload(CLIENT)), 2 + BURST);
}

/// The sources of the flood have a lower rate, so their buckets stay empty for longer than the host's.
#[test]
fn flood_of_sources_frees_no_host() {
    use crate::engine::limits::{DatagramPart, PacketClass, PolicedPacket};
    let slow = "[[limit]]\nname = 'slow'\nbandwidth_per_source = { upload = '10kbit/s' }";
    let mut lab = limited_lab(&format!("{UPLOAD}\n{slow}"));
    count_passing(&mut lab, OUT, &upload(CLIENT));
    let cold = crate::session::record::ColdLines { counted_limit_plus_1: 2, ..Default::default() };
    for source in 0..1_000_000 {
        let (client, client_zone) = (Addr(source), lab.names.find_zone("outside").unwrap());
        let (class, part) = (PacketClass::Ordinary, DatagramPart::Whole);
        let direction = crate::session::Direction::Original;
        let packet = PolicedPacket { client, client_zone, direction, ip_len: 60, class, part };
        lab.engine.shard_state.limits.police(&cold, &packet, lab.now);
    }
    assert_eq!(lab.engine.shard_state.inspector().bandwidth_usage()[1].within, [60_000_000, 0]);
    assert_eq!(count_passing(&mut lab, OUT, &upload(CLIENT)), 0);
    lab.wait_ms(2_000);
    assert_eq!(count_passing(&mut lab, OUT, &upload(CLIENT)), BURST);
}

/// Sends random traffic of one host through four shards, and returns the bytes that pass in each millisecond.
fn run_model(keys: &str, seed: u64, new_flow_percent: u16) -> Vec<i64> {
    let mut shards: [EngineLab; 4] =
        shards(&policy_limiting_outside(&format!("{keys}\n{FAIR_SHARE_OFF}")), 20_000);
    let (mut rng, mut last_port) = (SeededRng::new(seed), 20);
    let mut one_millisecond = |ms: u64| {
        let packets = if ms % 1_500 < 400 { 0 } else { rng.below(12) };
        let mut bytes = 0;
        for _ in 0..packets {
            let is_new = rng.below(100) < new_flow_percent;
            last_port += u16::from(is_new);
            let (port, ip_len) = (if is_new { last_port } else { 1 + rng.below(20) }, 28 + rng.below(1_473));
            let (frame, mut verdict) =
                (datagram(CLIENT, WEB_SERVER, [port, 53], ip_len), Verdict::Handover(0));
            while let Verdict::Handover(shard) = verdict {
                let shard = &mut shards[usize::from(shard)];
                shard.now = Now(10_000 + ms);
                verdict = shard.verdict(OUT, frame.clone());
            }
            assert!([POLICED, Verdict::Transmit(IN)].contains(&verdict), "{verdict:?}");
            bytes += i64::from(ip_len) * i64::from(verdict != POLICED);
        }
        bytes
    };
    (0..3_000).map(&mut one_millisecond).collect()
}

#[test]
fn no_interval_exceeds_rate_burst_allowance_and_one_packet() {
    let (per_ms, allowance_per_ms, bursts) = (1_000, 50, 250_000 + 32_000);
    for (seed, new_flow_percent) in (1..).zip([0, 5, 50, 100]) {
        for keys in [UPLOAD, "bandwidth = { upload = '8Mbit/s' }"] {
            let passed = run_model(keys, seed, new_flow_percent);
            // The largest excess of the intervals that end in this millisecond.
            let mut excess = 0;
            for (ms, bytes) in passed.iter().enumerate() {
                excess = (excess - per_ms - allowance_per_ms).max(0) + bytes;
                assert!(excess <= bursts + 1_500, "{keys}, seed {seed}: {excess} at {ms} ms");
            }
            assert!(passed.iter().sum::<i64>() >= 2 * (1_100 * per_ms + 240_000), "{keys}, seed {seed}");
        }
    }
}
