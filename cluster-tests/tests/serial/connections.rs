//! Opens and closes many real TCP connections through a node.

use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{ChurnReport, ChurnSpec, run_churn};

use crate::common::{TestLab, parse_ip, start_kernel_lab, start_lab};

/// Number of client addresses. With eight server ports, 64 tuples share each ephemeral port.
const CLIENT_ADDRESS_COUNT: u32 = 8;

const CONNECTION_COUNT: u64 = 200_000;

/// Fails if a handshake or teardown segment is always dropped (the connection fails), or if segments are
/// occasionally dropped (more retransmissions than with kernel forwarding).
#[lab_test]
fn connections_open_and_close_without_errors() {
    let report = {
        let lab = start_lab("conns", |spec| spec.extra_client_addresses = CLIENT_ADDRESS_COUNT - 1);
        let report = churn_connections(&lab);
        eprintln!("tidegate: {report:?}\n{}", lab.tidegate(&["drops", "--nonzero"]).unwrap().stdout);
        report
    };
    let kernel = churn_connections(&start_kernel_lab("connsk", |spec| {
        spec.extra_client_addresses = CLIENT_ADDRESS_COUNT - 1
    }));
    eprintln!("kernel:   {kernel:?}");
    assert_eq!((kernel.completed, kernel.failed), (CONNECTION_COUNT, 0), "{:?}", kernel.errors);
    assert_eq!((report.completed, report.failed), (CONNECTION_COUNT, 0), "{:?}", report.errors);
    // A connection has at least ten segments, so this allows one in 100,000. Kernel runs vary by more than
    // that.
    let allowance = CONNECTION_COUNT / 10_000;
    assert!(
        report.retransmissions <= kernel.retransmissions + allowance,
        "{} retransmissions; through the kernel {}",
        report.retransmissions,
        kernel.retransmissions
    );
}

fn churn_connections(lab: &TestLab) -> ChurnReport {
    let spec = ChurnSpec {
        sources: (0..CLIENT_ADDRESS_COUNT)
            .map(|index| parse_ip(&lab.plan().links[0].host_ipv4(index)))
            .collect(),
        ..lab.churn_spec(CONNECTION_COUNT, 32, 8000..8008)
    };
    run_churn(&lab.client(), &lab.server(), &spec, &StopFlag::default()).unwrap()
}
