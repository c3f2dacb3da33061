//! Tests what hosts experience while one of three nodes between two BGP routers fails or is maintained.

use tidegate_lab::drills::{DrillTraffic, ecmp_lab_spec, failed_checks, run_drill, with_supervisor};
use tidegate_lab::ecmp::{BgpSite, Fault, SiteTraffic, Suite, adapt_spec};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::short_or_soak;
use crate::common::replication::start_synced_cluster;

fn survive_faults(test: &str, suite: Suite) {
    let (lab, stop) = (start_synced_cluster(test, 3, |spec| adapt_spec(spec).unwrap()), StopFlag::default());
    let mut site = BgpSite::start(&lab, suite, &stop).unwrap();
    let traffic = SiteTraffic::start(&site).unwrap();
    for node in (1..=3).cycle().take(short_or_soak(1, 10)) {
        for fault in Fault::ALL {
            let result = site.survive(&traffic, fault, node, None);
            assert!(result.is_ok(), "{fault:?} on node{node}: {result:?}");
            println!("{suite:?}, {fault:?}: {result:?}");
        }
    }
}

/// Fails if announced routes hide learned ones, if a reload withdraws routes, if BFD is off, or if replication
/// moves to the second address late.
#[lab_test]
fn traffic_survives_faults_with_bird() {
    survive_faults("ecmpbird", Suite::Bird);
}

mod slow {
    use super::*;

    #[lab_test]
    fn traffic_survives_faults_with_frr() {
        survive_faults("ecmpfrr", Suite::Frr);
    }

    /// The probe's short connections end during the drills, and must not count as lost.
    #[lab_test]
    fn drills_fail_only_if_hosts_suffer() {
        let lab =
            start_synced_cluster("ecmpdrill", 3, |spec| *spec = ecmp_lab_spec(spec.name.clone()).unwrap());
        let stop = StopFlag::default();
        let site = BgpSite::start(&lab, Suite::Bird, &stop).unwrap();
        let probe = DrillTraffic::start_routed(&site).unwrap();
        let run = |name| with_supervisor(&lab, || run_drill(lab.member(2), name, Some(&probe.url))).unwrap();
        let report = run("kill-active");
        assert_eq!(report["verdict"], "passed", "{report:#}");
        site.wait_recovered().unwrap();
        let report = run("partition");
        assert_eq!(failed_checks(&report), ["new connections"], "{report:#}");
        assert!(report["summary"].to_string().contains("node that cannot replicate"), "{report:#}");
    }
}
