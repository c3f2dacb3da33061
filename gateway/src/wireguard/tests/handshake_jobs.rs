//! Tests for the scheduling of handshake jobs, and for changes to the device while a job runs.

use super::super::macs::MacKeys;
use super::*;

/// Returns a network in which the phone waits for a response, and that response.
fn withheld_response() -> (TestNetwork, Vec<u8>) {
    let mut net = TestNetwork::new();
    net.drop_next = Some((ACTIVE, MessageType::Response));
    assert!(!net.send_from_phone());
    let response = net.last_sent(ACTIVE, MessageType::Response);
    (net, response)
}

fn corrupt_response(mut response: Vec<u8>) -> Vec<u8> {
    response[20] ^= 1;
    MacKeys::from_public_key(&phone_peer().public_key).write_macs(&mut response, None);
    response
}

/// Fails if every wrong response costs a handshake computation, or if the limit outlasts the initiation.
#[test]
fn few_responses_are_checked_per_initiation() {
    let (mut net, response) = withheld_response();
    for _ in 0..100 {
        net.inject(PHONE, socket_addr(GATEWAY_ADDR), corrupt_response(response.clone()));
        net.run_until_idle();
    }
    let expected =
        [vec![TunnelDropReason::AuthenticationFailed; 4], vec![TunnelDropReason::UnderLoad; 96]].concat();
    assert_eq!(net.take_drops(PHONE), expected);
    net.advance_ms(6_000);
    assert!(net.send_from_phone());
}

/// Fails if a received initiation waits until all queued responses have been checked.
#[test]
fn handshake_queues_take_turns() {
    let mut net = TestNetwork::connected();
    net.advance_ms(100);
    net.drop_next = Some((ACTIVE, MessageType::Response));
    net.hosts[PHONE].device.deactivate(net.now);
    net.activate(PHONE);
    net.run_until_idle();
    let wrong = corrupt_response(net.last_sent(ACTIVE, MessageType::Response));
    net.drop_next = Some((ACTIVE, MessageType::Initiation));
    net.hosts[ACTIVE].device.deactivate(net.now);
    net.activate(ACTIVE);
    net.run_until_idle();
    (0..4).for_each(|_| net.inject(PHONE, socket_addr(GATEWAY_ADDR), wrong.clone()));
    net.inject(PHONE, socket_addr(GATEWAY_ADDR), net.last_sent(ACTIVE, MessageType::Initiation));
    let TestHost { device, output, .. } = &mut net.hosts[PHONE];
    (0..2).for_each(|_| device.run_handshake_step(net.now, output));
    assert_eq!(device.handshake_counts().responses_sent, 1);
    assert_eq!(output.dropped, [TunnelDropReason::AuthenticationFailed]);
}

/// Fails if a retransmission invalidates a response that is still waiting for its turn.
#[test]
fn retransmission_waits_for_queued_response() {
    let (mut net, response) = withheld_response();
    net.inject(PHONE, socket_addr(GATEWAY_ADDR), corrupt_response(response.clone()));
    net.inject(PHONE, socket_addr(GATEWAY_ADDR), response);
    net.now.0 += 6_000;
    net.advance_ms(100);
    assert_eq!(net.sent_messages(PHONE, MessageType::Initiation).len(), 1);
    assert!(net.send_from_phone());
}

/// Interrupts each of the four jobs of a handshake in turn. Fails if a job that was started before its tunnel
/// was closed still sends a message, or if an unrelated policy change cancels a job.
#[test]
fn job_is_revalidated_before_commit() {
    type Change = fn(&mut Device, Now);
    fn settings(device: &Device) -> Arc<WireGuardPeer> {
        device.peer_statuses().next().unwrap().settings
    }
    let changes: [(Change, bool); 4] = [
        (|device, now| device.set_peers(&[settings(device)], now), true),
        (|device, now| device.deactivate(now), false),
        // The new peer reuses the slot of the removed one.
        (|device, now| device.set_peers(&[Arc::new(peer_config(48, "10.98.0.1/32"))], now), false),
        (
            |device, now| {
                let peer =
                    WireGuardPeer { preshared_key: PresharedKey::Hidden, ..(*settings(device)).clone() };
                device.set_peers(&[Arc::new(peer)], now);
            },
            false,
        ),
    ];
    for (number, (change, is_harmless)) in changes.into_iter().enumerate() {
        for interrupted_job in 0..4 {
            let mut net = TestNetwork::new();
            let TestHost { device, output, .. } = &mut net.hosts[PHONE];
            device.send_packet(&packet(PHONE_TUNNEL_IP, SERVER_IP), net.now, output);
            let mut jobs_run = 0;
            for (host, other) in [(PHONE, ACTIVE), (ACTIVE, PHONE), (PHONE, ACTIVE)] {
                let TestHost { device, output, public_addr, .. } = &mut net.hosts[host];
                let mut next_job = device.take_handshake_job(net.now, output);
                while let Some(job) = next_job {
                    let finished = job.run();
                    if jobs_run == interrupted_job {
                        change(device, net.now);
                    }
                    jobs_run += 1;
                    next_job = device.commit_handshake_job(finished, net.now, output);
                }
                let (source, sent) = (*public_addr, std::mem::take(&mut output.sent));
                assert!(
                    is_harmless || jobs_run <= interrupted_job || sent.is_empty(),
                    "{number} {interrupted_job}"
                );
                sent.into_iter().for_each(|(_, datagram)| net.inject(other, source, datagram));
            }
            let delivered = net.hosts[ACTIVE].output.delivered.len();
            assert_eq!(delivered, usize::from(is_harmless), "{number} {interrupted_job}");
        }
    }
}
