//! Tests the options of `block` that automatic bans use.

use super::ControlFixture;
use std::collections::BTreeMap;
use tidegate_api::exit::Exit;
use tidegate_api::{BlockRequest, request};
use tidegate_sync::cluster::lists::{AddressLists, Block};

#[tokio::test]
async fn bans_are_restored_once_and_leave_a_reserve() {
    let fixture = ControlFixture::new("bans", 1, 1_000, 0, &[]).await;
    let prefix = "192.0.2.7/32".parse().unwrap();
    let block = Block {
        prefix,
        expires_unix_ms: None,
        reason: "old".into(),
        created_by: String::new(),
        created_unix_ms: 0,
    };
    let blocked_prefixes = BTreeMap::from_iter((0..3_999).map(|id| (id, block.clone()))).into();
    fixture
        .node
        .core
        .address_lists
        .adopt_committed_lists(AddressLists { blocked_prefixes, ..Default::default() });
    for (reason, keep_reserve, is_added, has_note) in [
        ("old", true, Ok(false), false),
        ("ssh", true, Ok(true), true),
        ("ssh", true, Ok(false), true),
        ("web", true, Err(Exit::Refused), true),
        ("by hand", false, Ok(true), true),
    ] {
        let restored = BlockRequest { prefix, if_needed: true, same_reason: true, ..Default::default() };
        let ban = BlockRequest { reason: reason.into(), keep_reserve, ..restored };
        let result = fixture.client.query(request::Block, &ban).await;
        assert_eq!(
            result.map(|list| list.changed.unwrap()).map_err(|error| error.exit_code),
            is_added,
            "{reason}"
        );
        let notes = fixture.client.get(request::Status).await.unwrap().notes;
        assert_eq!(notes.concat().contains("fail2ban"), has_note, "{reason}");
    }
}

#[tokio::test]
async fn restored_ban_outlasts_a_shorter_block() {
    let fixture = ControlFixture::new("longer-ban", 1, 1_000, 0, &[]).await;
    for (hours, is_added) in [(1, true), (1, false), (2, true)] {
        let restored = BlockRequest { if_needed: true, same_reason: true, ..Default::default() };
        let ban = BlockRequest {
            prefix: "192.0.2.7/32".parse().unwrap(),
            duration_s: Some(hours * 3_600),
            ..restored
        };
        assert_eq!(fixture.client.query(request::Block, &ban).await.unwrap().changed, Some(is_added));
    }
}
