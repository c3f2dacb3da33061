//! Tests for changes to address lists and blocks while sessions exist.

use super::*;
use crate::addr::Tuple;
use crate::express::ExpressMemory;
use tidegate_rules::{AddressRanges, ListedAddresses};

impl EngineLab {
    /// Installs new address lists as the daemon does, and waits for the affected sessions to be re-evaluated.
    fn list(&mut self, listed: ListedAddresses) {
        let (listed, mut changed) = (Arc::new(listed), AddressRanges::default());
        listed.note_changes(&self.engine.book.set_lists(listed.clone()), &mut changed);
        assert!(self.engine.forwarder.judge_sessions_of(Arc::new(changed)));
        self.wait_ms(300);
    }
}

fn only(address: [u8; 4]) -> Arc<AddressRanges> {
    Arc::new(AddressRanges::of(&[std::net::IpAddr::from(address).into()]))
}

fn octets(address: &str) -> [u8; 4] {
    address.parse::<std::net::Ipv4Addr>().unwrap().octets()
}

#[test]
fn a_block_ends_the_sessions_of_its_address_and_disturbs_no_others() {
    // Fails if the fast path keeps forwarding for a blocked host, if a change evicts unrelated flows from the
    // fast path, or if a new policy discards the blocks.
    let mut lab = EngineLab::new(POLICY, 1000);
    let lanes = ExpressMemory::of_test(1000);
    lab.engine.book.open_express(lanes);
    lab.engine.book.set_express_ports([OUT, IN].into_iter().collect());
    let tuple =
        Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port: 4000, dst_port: 53, protocol: proto::UDP };
    let ask = |lab: &mut EngineLab| lab.verdict(OUT, udp(true, 4000, 53, 10));
    assert_eq!(
        [ask(&mut lab), lab.verdict(IN, udp(false, 4000, 53, 10))],
        [Verdict::Transmit(IN), Verdict::Transmit(OUT)]
    );
    lab.list(ListedAddresses { blocked: only([192, 0, 2, 99]), ..ListedAddresses::default() });
    assert!(lanes.forward(&tuple, 100, None));
    for end in [CLIENT, SERVER] {
        lab.list(ListedAddresses { blocked: only(octets(end)), ..ListedAddresses::default() });
        assert!(!lanes.forward(&tuple, 100, None));
        assert_eq!(lab.engine.book.occupancy().0, 0);
        lab.policy(POLICY);
        assert_eq!(dropped(ask(&mut lab)), DropReason::Blocked);
        lab.list(ListedAddresses::default());
        assert_eq!(ask(&mut lab), Verdict::Transmit(IN));
    }
    assert_eq!(lab.engine.forwarder.rule_hits(None), 0, "no rule was asked, not even the default");
}
