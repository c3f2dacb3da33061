//! Opens and closes many real TCP connections through a node.

use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{Churn, ChurnReport, churn};

use crate::common::{TestLab, ip, kernel_lab, lab};

/// Number of client addresses. With eight server ports, 64 tuples share each ephemeral port.
const SOURCES: u32 = 8;

const CONNECTIONS: u64 = 200_000;

/// Fails if a handshake or teardown segment is always dropped (the connection fails), or if segments are
/// occasionally dropped (more retransmissions than with kernel forwarding).
#[lab_test]
fn connections_open_and_close_without_one_error() {
    let report = {
        let lab = lab("conns", |spec| spec.client_addresses = SOURCES - 1);
        let report = run(&lab);
        eprintln!("tidegate: {report:?}\n{}", lab.tidegate(&["drops", "--nonzero"]).unwrap().stdout);
        report
    };
    let kernel = run(&kernel_lab("connsk", |spec| spec.client_addresses = SOURCES - 1));
    eprintln!("kernel:   {kernel:?}");
    assert_eq!((kernel.completed, kernel.failed), (CONNECTIONS, 0), "{:?}", kernel.errors);
    assert_eq!((report.completed, report.failed), (CONNECTIONS, 0), "{:?}", report.errors);
    // A connection has at least ten segments, so this allows one in 100,000. Kernel runs vary by more than
    // that.
    let allowance = CONNECTIONS / 10_000;
    assert!(
        report.retransmissions <= kernel.retransmissions + allowance,
        "{} retransmissions; through the kernel {}",
        report.retransmissions,
        kernel.retransmissions
    );
}

fn run(lab: &TestLab) -> ChurnReport {
    let plan = Churn {
        sources: (0..SOURCES).map(|index| ip(&lab.plan().links[0].host_ipv4(index))).collect(),
        ..lab.churn_plan(CONNECTIONS, 32, 8000..8008)
    };
    churn(&lab.client(), &lab.server(), &plan, &Stop::default()).unwrap()
}
