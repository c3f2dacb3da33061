//! Tests for the uplink in session records.

use super::*;
use tidegate_dataplane::session::uplink::UplinkTag;

pub(super) const OUTBOUND: SessionUplink =
    SessionUplink::Outbound { interface: UplinkTag(0x1234), gateway: UplinkTag(0x5678), moves: 3 };
pub(super) const INBOUND: SessionUplink =
    SessionUplink::Inbound { interface: UplinkTag(0x9abc), public_prefix: UplinkTag(0xdef0) };

/// Returns the body of a batch that has an IPv4 and then an IPv6 session for each uplink, all for shard 0.
fn batch_with_uplinks(format: Format, uplinks: &[SessionUplink]) -> Vec<u8> {
    let (mut names, mut writer) = (sample_names(), BatchWriter::new(4096));
    writer.set_format(format);
    for &uplink in uplinks {
        let mut session = SessionRecord { uplink, ..sample_session(&mut names, 2) };
        writer.add_session(&session, &names);
        session.origin.tuple = Tuple { src: ipv6_addr(1), dst: ipv6_addr(2), ..session.origin.tuple };
        writer.add_session(&session, &names);
    }
    finish_batch_body(&mut writer)
}

fn accepted_uplinks(decoded: &DecodedBatch) -> Vec<SessionUplink> {
    let uplink_of = |item: &ReceivedBatchItem| match item {
        ReceivedBatchItem::Session(session) => session.uplink,
        other => panic!("{other:?}"),
    };
    decoded.items_by_shard[0].iter().map(uplink_of).collect()
}

/// Fails if an uplink is lost in transit, or carries over to the next record.
#[test]
fn uplinks_survive_replication() {
    let uplinks = [OUTBOUND, SessionUplink::Unpinned, INBOUND];
    let batch = batch_with_uplinks(Format::FIRST_WITH_SESSION_UPLINKS, &uplinks);
    let decoded = TestReader::new().read(&batch).unwrap();
    assert_eq!(accepted_uplinks(&decoded), uplinks.map(|uplink| [uplink; 2]).concat());
}

/// Fails if a member that runs an older release would receive a tag that makes it close the link.
#[test]
fn older_formats_omit_the_uplink() {
    let unpinned = batch_with_uplinks(Format::FIRST, &[SessionUplink::Unpinned; 2]);
    for format in (0..Format::FIRST_WITH_SESSION_UPLINKS.0).map(Format) {
        assert_eq!(batch_with_uplinks(format, &[OUTBOUND, INBOUND]), unpinned, "format {format}");
    }
}

#[test]
fn only_pinned_records_grow() {
    let old = batch_with_uplinks(Format::FIRST, &[SessionUplink::Unpinned]);
    assert_eq!(batch_with_uplinks(Format::NEWEST, &[SessionUplink::Unpinned]), old);
    assert_eq!(batch_with_uplinks(Format::NEWEST, &[OUTBOUND]).len(), old.len() + 2 * 6);
}

/// Fails if an invalid uplink is accepted, or if it affects the other record of the batch.
#[test]
fn invalid_uplink_rejects_only_its_record() {
    let mut batch = batch_with_uplinks(Format::NEWEST, &[OUTBOUND]);
    let last_uplink_at = batch.len() - SessionUplink::ENCODED_LEN;
    batch[last_uplink_at..].fill(0xff);
    let decoded = TestReader::new().read(&batch).unwrap();
    assert_eq!(decoded.rejected_by_reason[RejectReason::InvalidUplink as usize], 1);
    assert_eq!(accepted_uplinks(&decoded), [OUTBOUND]);
}

#[test]
fn truncated_uplink_is_malformed() {
    let batch = batch_with_uplinks(Format::NEWEST, &[INBOUND]);
    for missing_bytes in 1..=SessionUplink::ENCODED_LEN {
        let result = TestReader::new().read(&batch[..batch.len() - missing_bytes]);
        assert!(matches!(result, Err(BatchReadError::Frame(FrameError::Truncated))), "{result:?}");
    }
}
