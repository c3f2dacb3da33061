//! Tests a deny rule that a host would escape through NAT64.

use std::net::SocketAddr;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{TcpEcho, connect};

use crate::common::tcp::reload_policy;
use crate::common::{ATTEMPT_TIMEOUT, WAIT_TIMEOUT, parse_ip, start_lab, wait_until};

fn policy(more_sources: &str) -> String {
    let (objects, rules) = DEFAULT_POLICY.split_at(DEFAULT_POLICY.find("[[rule]]").unwrap());
    format!(
        "{objects}[[address_list]]\nname = 'more'\n\
         [[nat64]]\nname = 'lan'\nfrom = 'outside'\nprefix = 'fd81:64::/96'\naddress = 'interface'\n\
         [[rule]]\nname = 'restricted'\nfrom = 'outside'\nto = 'inside'\n\
         source = ['more', '10.81.1.10', {more_sources}]\ndestination = 'any'\napplication = 'tcp/7001'\n\
         action = 'deny'\n{rules}"
    )
}

/// Fails if a reload opens the port to NAT64, if the advised prefix does not close it, or if a node that has run
/// before no longer starts with such a policy.
#[lab_test]
fn reload_refuses_escape_but_restart_works() {
    let lab = start_lab("nat64esc", |spec| spec.policy = Some(policy("'fd81:1::/64'")));
    let node = lab.member(1);
    let _echoes = [7000, 7001].map(|port| TcpEcho::start(&lab.server(), lab.server_v4(port)).unwrap());
    let is_open = |port, timeout| {
        connect(&lab.client(), SocketAddr::new(parse_ip("fd81:64::10.81.2.10"), port), timeout).is_ok()
    };

    std::fs::write(&node.plan().policy_path, policy("")).unwrap();
    let refused = node.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(format!("{refused:?}").contains("can escape it through nat64"), "{refused:?}");
    assert!(is_open(7000, WAIT_TIMEOUT) && !is_open(7001, ATTEMPT_TIMEOUT));

    node.terminate().unwrap();
    node.start(&StopFlag::default()).unwrap();
    wait_until("the node forwards", || is_open(7000, ATTEMPT_TIMEOUT));

    reload_policy(&lab, &policy("'fd81:1::/64'"), "");
    wait_until("the port is closed", || !is_open(7001, ATTEMPT_TIMEOUT));
}
