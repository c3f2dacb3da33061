//! Tests for the uplink in session records.

use super::*;
use tidegate_dataplane::route::RouteScope;
use tidegate_dataplane::session::uplink::{SessionUplink, UplinkTag};

pub(super) const OUTBOUND: SessionPath = SessionPath::with_uplink(
    SessionUplink::Outbound { interface: UplinkTag(0x1234), gateway: UplinkTag(0x5678) },
    3,
);
pub(super) const INBOUND: SessionPath = SessionPath::with_uplink(
    SessionUplink::Inbound { interface: UplinkTag(0x9abc), public_prefix: UplinkTag(0xdef0) },
    0,
);

/// Returns the body of a batch that has an IPv4 and then an IPv6 session for each uplink, all for shard 0.
fn batch_with_uplinks(uplinks: &[SessionPath]) -> Vec<u8> {
    let (mut names, mut writer) = (sample_names(), BatchWriter::new(4096));
    for &uplink in uplinks {
        let mut session = SessionRecord { path: uplink, ..sample_session(&mut names, 2) };
        writer.add_session(&session, &names);
        session.origin.tuple = Tuple { src: ipv6_addr(1), dst: ipv6_addr(2), ..session.origin.tuple };
        writer.add_session(&session, &names);
    }
    finish_batch_body(&mut writer)
}

fn accepted_uplinks(decoded: &DecodedBatch) -> Vec<SessionPath> {
    let uplink_of = |item: &ReceivedBatchItem| match item {
        ReceivedBatchItem::Session(session) => session.path,
        other => panic!("{other:?}"),
    };
    decoded.items_by_shard[0].iter().map(uplink_of).collect()
}

/// Fails if an uplink is lost in transit, or carries over to the next record.
#[test]
fn uplinks_survive_replication() {
    let uplinks = [OUTBOUND, SessionPath::UNKNOWN, INBOUND];
    let batch = batch_with_uplinks(&uplinks);
    let decoded = TestReader::new().read(&batch).unwrap();
    assert_eq!(accepted_uplinks(&decoded), uplinks.map(|uplink| [uplink; 2]).concat());
}

#[test]
fn only_pinned_records_grow() {
    let unpinned = batch_with_uplinks(&[SessionPath::UNKNOWN]);
    assert_eq!(batch_with_uplinks(&[OUTBOUND]).len(), unpinned.len() + 2 * 6);
}

/// Fails if an invalid uplink is accepted, or if it affects the other record of the batch.
#[test]
fn invalid_uplink_rejects_only_its_record() {
    let mut batch = batch_with_uplinks(&[OUTBOUND]);
    let last_uplink_at = batch.len() - SessionPath::ENCODED_LEN;
    batch[last_uplink_at..].fill(0xff);
    let decoded = TestReader::new().read(&batch).unwrap();
    assert_eq!(decoded.rejected_by_reason[RejectReason::InvalidUplink as usize], 1);
    assert_eq!(accepted_uplinks(&decoded), [OUTBOUND]);
}

#[test]
fn truncated_uplink_is_malformed() {
    let batch = batch_with_uplinks(&[INBOUND]);
    for missing_bytes in 1..=SessionPath::ENCODED_LEN {
        let result = TestReader::new().read(&batch[..batch.len() - missing_bytes]);
        assert!(matches!(result, Err(BatchReadError::Frame(FrameError::Truncated))), "{result:?}");
    }
}

#[test]
fn scopes_and_zone_changes_survive_replication() {
    let paths = [OUTBOUND, INBOUND, SessionPath::UNKNOWN].map(|path| SessionPath {
        scopes: [RouteScope::Tunnel, RouteScope::Default],
        moves: 3,
        ..path
    });
    let decoded = TestReader::new().read(&batch_with_uplinks(&paths)).unwrap();
    assert_eq!(accepted_uplinks(&decoded), paths.map(|path| [path; 2]).concat());
}
