//! Tests packet handover between two workers on two queues, without leaking buffers.

use tidegate_lab::traffic::{TcpEcho, UdpEcho, connect, exchange};

use crate::common::{PATIENCE, TestLab, lab, until};

/// Fails if packets are not handed over to their session's worker, so that replies on another queue are lost,
/// or if a handed-over buffer does not return to its pool.
#[lab_test]
fn packets_are_handed_over_both_ways_and_no_frame_is_lost() {
    let lab = lab("queues", |spec| spec.queues = 2);
    let frames = lab.sum("tidegate_frames", &[]);
    let before = handovers(&lab);
    for server in [lab.server_v4(7), lab.server_v6(7)] {
        let _udp = UdpEcho::start(&lab.server(), server).unwrap();
        assert_eq!(lab.answered(server, 20_000..20_500), 500, "{server}");
        let _tcp = TcpEcho::start(&lab.server(), server).unwrap();
        for _ in 0..20 {
            let mut stream = connect(&lab.client(), server, PATIENCE).unwrap();
            exchange(&mut stream, &[0x42; 20_000], PATIENCE).unwrap();
        }
    }
    until("both workers have handed over a hundred and more", || {
        let after = handovers(&lab);
        (0..2).all(|worker| after[worker] > before[worker] + 100)
    });
    let sessions = lab.sessions(&[]).unwrap();
    for worker in 0..2 {
        let owned = sessions.iter().filter(|session| session["worker"] == worker).count();
        assert!(owned > sessions.len() / 4, "worker {worker} owns {owned} of {} sessions", sessions.len());
    }
    assert_eq!(lab.sum("tidegate_frames", &[]), frames);
    until("no frame is left between the workers", || lab.sum("tidegate_frames", &[("place", "rings")]) == 0);
}

fn handovers(lab: &TestLab) -> [u64; 2] {
    ["0", "1"].map(|worker| lab.sum("tidegate_handovers_total", &[("worker", worker)]))
}
