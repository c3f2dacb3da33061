//! Compares the shortcuts of `session list` and `top` with the full listing.

use super::*;
use crate::commands::sessions::sort::SortOrder;
use tidegate_api::session_row::{HEADINGS, SessionRow};

/// Returns a node with UDP sessions in several slices of two workers, and a TCP session. The first UDP sessions
/// have more packets than the others.
async fn mixed_fixture(name: &str) -> ControlFixture {
    let (fixture, node) = fixture_and_node(name, 2, 20_000, 5_000, &[]).await;
    fake::create_udp_sessions(&node, 40).await;
    fake::send_ssh_syn(&node).await;
    fixture
}

/// Checks that the rows for `query` show the same as the full listing, and returns the number of `row` lines.
pub(super) async fn compare_rows_with_details(fixture: &ControlFixture, query: &SessionQuery) -> usize {
    let format = |session: &SessionDetails| {
        let mut row = String::new();
        SessionRow::from(session).write(&mut row);
        row
    };
    // Time passes between the listings, so only the unit of the remaining time is compared.
    let comparable = |row: String| -> Vec<String> {
        let cells = row.split('\t').zip(HEADINGS).map(|(cell, heading)| match heading {
            "REMAINING" if cell.ends_with('s') => "s".to_owned(),
            _ => cell.to_owned(),
        });
        cells.collect()
    };
    let (sessions, expected_end) = list_sessions(fixture, query).await;
    let mut expected = sessions.iter().map(format).map(comparable);
    let mut lines = fixture.client.open_stream(request::SessionRows, query).await.unwrap();
    let mut row_count = 0;
    loop {
        let row = match lines.next_value().await.unwrap().expect("cut off") {
            SessionRowLine::Row(row) => {
                row_count += 1;
                row
            }
            SessionRowLine::Session(session) => format(&session),
            SessionRowLine::End(end) => {
                assert_eq!((end, expected.next()), (expected_end, None));
                return row_count;
            }
        };
        assert_eq!(Some(comparable(row)), expected.next());
    }
}

/// Fails if a row differs from the session's details, or if rows ignore a filter, the limit or the order.
#[tokio::test]
async fn rows_match_full_listing() {
    let fixture = mixed_fixture("rows").await;
    for (query, row_count) in [
        (SessionQuery::default(), 5_001),
        (query_with(|q| q.limit = Some(1_500)), 1_500),
        (query_with(|q| q.protocol = Some("tcp".into())), 1),
        (query_with(|q| q.min_packets = Some("2".into())), 40),
        (query_with(|q| (q.sort, q.limit) = (Some("bytes:desc".into()), Some(50))), 0),
    ] {
        assert_eq!(compare_rows_with_details(&fixture, &query).await, row_count, "{query:?}");
    }
}

/// Fails if a worker discards a session that belongs in the listing, breaks a tie differently, or counts only
/// the sessions that it keeps.
#[tokio::test]
async fn ranking_matches_sorted_full_listing() {
    let fixture = mixed_fixture("ranking").await;
    for filter in [SessionQuery::default(), query_with(|q| q.source_port = Some("1050-1500".into()))] {
        let (mut all, _) = list_sessions(&fixture, &filter).await;
        for sort in ["bytes", "bytes:desc", "packets:desc", "source-port:desc", "timeout", "state:desc"] {
            let order = SortOrder::parse(sort).unwrap();
            all.sort_by_cached_key(|session| order.key_from_details(session));
            for limit in [0, 1, 50, 300] {
                let query =
                    SessionQuery { sort: Some(sort.into()), limit: Some(limit as u64), ..filter.clone() };
                let (top, end) = list_sessions(&fixture, &query).await;
                assert!(top.iter().map(|s| &s.id).eq(all[..limit].iter().map(|s| &s.id)), "{query:?}");
                assert_eq!(end.matching_sessions, Some(all.len() as u64), "{query:?}");
            }
        }
    }
}

/// Fails if the scan for top talkers skips or repeats sessions between slices.
#[tokio::test]
async fn top_talker_totals_match_full_listing() {
    let fixture = mixed_fixture("totals").await;
    let (all, _) = list_sessions(&fixture, &SessionQuery::default()).await;
    let query = HostsQuery {
        group_by: GroupBy::Port,
        sort_by: SortMeasure::Bytes,
        limit: 5,
        sample_period_ms: 0,
        filter: SessionQuery::default(),
    };
    let expected = HostCounters {
        sessions: all.len() as u64,
        packets: all.iter().map(|s| s.forward.packets + s.reply.packets).sum(),
        bytes: all.iter().map(|s| s.forward.bytes + s.reply.bytes).sum(),
        refused_attempts: 0,
    };
    assert_eq!(fixture.client.query(request::TopHosts, &query).await.unwrap().total, expected);
}

/// Fails if the lines that are written and read without serde differ from serde's.
#[tokio::test]
async fn hand_framed_lines_match_serde() {
    let fixture = new_fixture("framing", 1, 1_000, 1, &[]).await;
    let session = list_sessions(&fixture, &SessionQuery::default()).await.0.remove(0);
    let (mut line, json) = (Vec::new(), serde_json::to_vec(&session).unwrap());
    SessionListLine::append_session(&mut line, &session);
    assert_eq!(line.pop(), Some(b'\n'));
    assert_eq!(line, serde_json::to_vec(&SessionListLine::Session(Box::new(session))).unwrap());
    assert_eq!(SessionListLine::session_json(&line), Some(&json[..]));
}
