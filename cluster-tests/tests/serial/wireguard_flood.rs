//! Floods the WireGuard gateway with handshake initiations from unknown peers that know its public key.

use std::io::IoSlice;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg};
use tidegate_lab::lab::{InProcessPeer, PeerKeys, WIREGUARD_ENDPOINT};
use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::DuplexUdpFlow;

use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};
use crate::common::{WAIT_TIMEOUT, now, sleep, wait_until};

const INITIATIONS_PER_S: f64 = 100_000.0;
/// Initiations sent per system call.
const INITIATIONS_PER_SYSCALL: usize = 50;

/// Sends initiations until the stop flag `stop` is set, and returns the number sent.
fn send_initiation_flood(sockets: &[UdpSocket], initiation: &[u8], stop: &AtomicBool) -> u64 {
    let (batch, length, start) = (initiation.repeat(INITIATIONS_PER_SYSCALL), initiation.len() as u16, now());
    let mut sent = 0;
    for socket in
        sockets.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed) && start.elapsed() < WAIT_TIMEOUT)
    {
        let segments = [ControlMessage::UdpGsoSegments(&length)];
        sendmsg::<SockaddrIn>(
            socket.as_raw_fd(),
            &[IoSlice::new(&batch)],
            &segments,
            MsgFlags::empty(),
            None,
        )
        .unwrap();
        sent += INITIATIONS_PER_SYSCALL as u64;
        sleep(Duration::from_secs_f64(sent as f64 / INITIATIONS_PER_S).saturating_sub(start.elapsed()));
    }
    sent
}

/// Fails if the gateway processes every initiation, or if `wireguard-go` cannot connect with the gateway's
/// cookie.
#[lab_test]
fn initiation_flood_does_not_disturb_tunnels() {
    let gateway = WireGuardLab::start("wgflood", "");
    let (ann, flood_host) =
        (gateway.connect_peer("ann", 21), gateway.lab.add_vpn_client_host("many", 22).unwrap());
    // The flooding host drops all replies.
    let drop_all_rules =
        "add table ip deaf; add chain ip deaf in { type filter hook prerouting priority -400; policy drop; }";
    assert!(run_in(Some(flood_host.netns()), "nft", &[drop_all_rules]).unwrap().success);
    let open = |_| {
        UdpSocket::bind("0.0.0.0:0")
            .and_then(|socket| socket.connect(WIREGUARD_ENDPOINT).map(|()| socket))
            .unwrap()
    };
    let sockets: Vec<_> = flood_host.netns().run(|| (0..100).map(open).collect()).unwrap();
    let initiation = InProcessPeer::new(&PeerKeys::new().unwrap(), gateway.credentials.wireguard_keys.public)
        .tick()
        .remove(0);
    let udp_flow = DuplexUdpFlow::start(
        ann.netns(),
        &gateway.lab.server(),
        gateway.lab.server_v4(4000),
        Duration::from_millis(10),
    )
    .unwrap();
    let (before, stop, start) = (gateway.peer_session(1, "ann"), AtomicBool::new(false), now());
    let (sent, bob) = std::thread::scope(|scope| {
        let flood = scope.spawn(|| send_initiation_flood(&sockets, &initiation, &stop));
        wait_until("there is load", || gateway.counter(1, "cookies") > 100_000);
        let bob = gateway.connect_peer("bob", 23);
        wait_until("more has come", || gateway.counter(1, "cookies") > 300_000);
        stop.store(true, Ordering::Relaxed);
        (flood.join().unwrap(), bob)
    });
    let (seconds, processed) = (start.elapsed().as_secs_f64(), gateway.drop_count("unknown_peer"));
    udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
    let lost = udp_flow.missing_counts();
    println!(
        "{:.0} initiations a second for {seconds:.1} s: {processed} read, {} cookies; {lost:?} datagrams of the tunnel lost, longest gaps {:.0?}",
        sent as f64 / seconds,
        gateway.counter(1, "cookies"),
        udp_flow.longest_gaps()
    );
    assert!(processed * 50 < sent, "{processed} of {sent} were read");
    // Allow some loss, because a thread that gets no CPU for 30 ms finds its ring full.
    assert!(
        lost.iter().all(|lost| (*lost as f64) < seconds * 100.0 / 20.0),
        "more than one of twenty: {lost:?}"
    );
    assert!(ping_once(bob.netns(), &[SERVER_IP]));
    let after = gateway.peer_session(1, "ann");
    assert!(
        after["endpoint"] == before["endpoint"]
            && after["handshake_s"].as_f64() > before["handshake_s"].as_f64()
    );
}
