//! Tests of the mirror that need no kernel.

use super::*;

#[test]
fn source_address_order_changes_forwarding_state() {
    // Fails if the snapshot is kept when the same addresses get another order of preference.
    let state = |addresses: [&str; 2]| ForwardingState {
        source_addresses: addresses.map(|text| (PortId(0), text.parse().unwrap())).to_vec(),
        ..ForwardingState::default()
    };
    let before = state(["10.1.0.1/24", "10.2.0.1/24"]);
    assert!(is_same_forwarding_state(&before, &before));
    assert!(!is_same_forwarding_state(&before, &state(["10.2.0.1/24", "10.1.0.1/24"])));
}

#[test]
fn forwarding_mtu_replaces_the_snapshot() {
    let (mut mirror, handle) = KernelMirror::new(Vec::new());
    let generation_with = |mtu| {
        handle.set_port_forwarding_mtu(PortId(0), mtu);
        mirror.publish_forwarding_state();
        mirror.route_snapshot_generation
    };
    assert_eq!([None, Some(1774), Some(1774), None].map(generation_with), [1, 2, 2, 3]);
}

#[test]
fn stable_connection_resets_reconnect_backoff() {
    // Fails if old failures delay a later reconnect, or if repeated failures do not back off.
    let mut backoff = Duration::ZERO;
    for expected_ms in [50, 100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000] {
        backoff = next_reconnect_backoff(backoff, Duration::from_millis(10));
        assert_eq!(backoff, Duration::from_millis(expected_ms));
    }
    assert_eq!(next_reconnect_backoff(backoff, Duration::from_secs(60)), RECONNECT_BACKOFF_MIN);
}
