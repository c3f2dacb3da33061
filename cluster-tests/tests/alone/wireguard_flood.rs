//! Floods the WireGuard gateway with handshake initiations from unknown peers that know its public key.

use std::io::IoSlice;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg};
use tidegate_lab::lab::{PeerKeys, PlayedPeer, WIREGUARD_AT};
use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::Pulse;

use crate::common::wireguard::{SERVER, WireGuardLab, pings};
use crate::common::{PATIENCE, now, pause, until};

const PER_SECOND: f64 = 100_000.0;
/// Initiations sent per system call.
const AT_ONCE: usize = 50;

/// Sends initiations until the stop flag `ends` is set, and returns the number sent.
fn flood(sockets: &[UdpSocket], initiation: &[u8], ends: &AtomicBool) -> u64 {
    let (all, length, began) = (initiation.repeat(AT_ONCE), initiation.len() as u16, now());
    let mut sent = 0;
    for socket in
        sockets.iter().cycle().take_while(|_| !ends.load(Ordering::Relaxed) && began.elapsed() < PATIENCE)
    {
        let segments = [ControlMessage::UdpGsoSegments(&length)];
        sendmsg::<SockaddrIn>(socket.as_raw_fd(), &[IoSlice::new(&all)], &segments, MsgFlags::empty(), None)
            .unwrap();
        sent += AT_ONCE as u64;
        pause(Duration::from_secs_f64(sent as f64 / PER_SECOND).saturating_sub(began.elapsed()));
    }
    sent
}

/// Fails if the gateway processes every initiation, or if `wireguard-go` cannot connect with the gateway's
/// cookie.
#[lab_test]
fn a_flood_of_initiations_leaves_tunnels_as_they_are() {
    let it = WireGuardLab::start("wgflood", "");
    let (ann, strangers) = (it.peer("ann", 21), it.lab.outsider("many", 22).unwrap());
    // The flooding host drops all replies.
    let deaf =
        "add table ip deaf; add chain ip deaf in { type filter hook prerouting priority -400; policy drop; }";
    assert!(run_in(Some(strangers.netns()), "nft", &[deaf]).unwrap().success);
    let open = |_| UdpSocket::bind("0.0.0.0:0").and_then(|it| it.connect(WIREGUARD_AT).map(|()| it)).unwrap();
    let sockets: Vec<_> = strangers.netns().run(|| (0..100).map(open).collect()).unwrap();
    let initiation = PlayedPeer::new(&PeerKeys::new().unwrap(), it.kit.keys.public).tick().remove(0);
    let pulse =
        Pulse::start(ann.netns(), &it.lab.server(), it.lab.server_v4(4000), Duration::from_millis(10))
            .unwrap();
    let (before, ends, began) = (it.session(1, "ann"), AtomicBool::new(false), now());
    let (sent, bob) = std::thread::scope(|scope| {
        let flood = scope.spawn(|| flood(&sockets, &initiation, &ends));
        until("there is load", || it.count(1, "cookies") > 100_000);
        let bob = it.peer("bob", 23);
        until("more has come", || it.count(1, "cookies") > 300_000);
        ends.store(true, Ordering::Relaxed);
        (flood.join().unwrap(), bob)
    });
    let (seconds, read) = (began.elapsed().as_secs_f64(), it.dropped("unknown_peer"));
    pulse.go_on(PATIENCE).unwrap();
    let lost = pulse.missing();
    println!(
        "{:.0} initiations a second for {seconds:.1} s: {read} read, {} cookies; {lost:?} datagrams of the tunnel lost, longest gaps {:.0?}",
        sent as f64 / seconds,
        it.count(1, "cookies"),
        pulse.longest_gaps()
    );
    assert!(read * 50 < sent, "{read} of {sent} were read");
    // Allow some loss, because a thread that gets no CPU for 30 ms finds its ring full.
    assert!(
        lost.iter().all(|lost| (*lost as f64) < seconds * 100.0 / 20.0),
        "more than one of twenty: {lost:?}"
    );
    assert!(pings(bob.netns(), &[SERVER]));
    let after = it.session(1, "ann");
    assert!(
        after["endpoint"] == before["endpoint"]
            && after["handshake_s"].as_f64() > before["handshake_s"].as_f64()
    );
}
