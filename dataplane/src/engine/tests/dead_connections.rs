//! Tests that closed and reset connections do not keep the slots that live sessions need (J20, F6).

use super::replica::EngineCluster;
use super::*;

fn connect_and_reset(lab: &mut EngineLab, port: u16) {
    lab.connect(port, 80);
    lab.verdict(OUT, tcp(true, port, 80, RST, 1001, 0, 0));
}

#[test]
fn j20_owners_free_only_dead_connections() {
    for is_critical in [false, true] {
        let policy = POLICY.replace("\"permit\"", &format!("\"permit\"\ncritical = {is_critical}"));
        let mut c = EngineCluster::with_policy(3, &(policy + "[tcp]\ntime_wait = \"ageout\""));
        for (lab, port) in c.nodes.iter_mut().zip([100, 200, 300]) {
            connect_and_reset(lab, port);
            for port in [port + 1, port + 6] {
                lab.connect(port, 80);
                lab.verdict(OUT, tcp(true, port, 80, FIN | ACK, 1001, 5001, 0));
                lab.verdict(IN, tcp(false, port, 80, FIN | ACK, 5001, 1002, 0));
            }
            lab.verdict(OUT, tcp(true, port + 1, 80, ACK, 1002, 5002, 0));
            // The connection with an unacknowledged FIN stays. So do an idle one, one that has ignored its RST, two
            // handshakes and a query.
            lab.connect(port + 2, 80);
            connect_and_reset(lab, port + 3);
            lab.verdict(OUT, tcp(true, port + 3, 80, ACK, 1001, 5001, 5));
            lab.verdict(OUT, tcp(true, port + 4, 80, SYN, 1000, 0, 0));
            lab.verdict(OUT, tcp(true, port + 5, 80, SYN, 1000, 0, 0));
            lab.verdict(IN, tcp(false, port + 5, 80, RST | ACK, 0, 1001, 0));
            lab.verdict(OUT, udp(true, port, 53, 1));
        }
        c.wait_ms(5_000);
        assert_eq!(c.session_counts(), [24; 3]);
        for node in 1..=3 {
            let pressure = TablePressure { has_reached_low_watermark: true, ..TablePressure::default() };
            c.node(node).engine.shard_state.set_table_pressure(pressure);
            c.wait_ms(1_100);
            assert_eq!(c.session_counts(), [24 - 2 * usize::from(node); 3]);
        }
    }
}

#[test]
fn f6_reset_session_gets_protocol_timeout() {
    let mut c = EngineCluster::with_policy(2, &format!("{POLICY}[session_ttl]\ndefault = \"never\""));
    let ports = 1..=(c.node(1).engine.shard_state.config().session_capacity / 10 + 5) as u16;
    ports.clone().for_each(|port| c.node(1).connect(port, 80));
    c.replicate();
    for port in ports.clone() {
        c.node(1).verdict(OUT, tcp(true, port, 80, RST, 1001, 0, 0));
    }
    c.replicate();
    for lab in &c.nodes {
        let timeouts: Vec<_> = lab.sessions().iter().map(|it| it.idle_timeout.unwrap().timeout_ms).collect();
        assert_eq!(timeouts, vec![Some(1_800_000); ports.len()]);
        assert_eq!(lab.engine.shard_state.counters().never_expiring_sessions, 0);
    }
}
