//! Tests redundancy groups over the control socket. The lab tests cover moves between nodes.

use super::ControlFixture;
use crate::fake;
use std::time::Duration;
use tidegate_api::GroupRole;
use tidegate_api::exit::Exit;
use tidegate_api::request;
use tidegate_api::{DrainReply, DrainRequest, GroupList, MoveRequest, Status};

const GROUPS_TOML: &str = "
[[group]]
id = 1
addresses = { inside = \"10.0.2.1\" }
[[group]]
id = 2
addresses = { inside = \"10.0.2.2\" }
priority = { n1 = 0 }
[[group]]
id = 3
addresses = { elsewhere = \"10.0.3.1\" }
";

async fn fixture_with_groups(name: &str) -> ControlFixture {
    let dir = fake::create_temp_dir(name);
    let (node, tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
    std::fs::write(dir.path().join("policy.toml"), format!("{}{GROUPS_TOML}", fake::PERMIT_POLICY)).unwrap();
    node.reload_policy(false, None).await.unwrap();
    ControlFixture::from_node(dir, node, tasks)
}

async fn wait_for_active_group(fixture: &ControlFixture) -> GroupList {
    // The groups get their active node shortly after the policy is loaded.
    for _ in 0..1_000 {
        let list: GroupList = fixture.client.get(request::Groups).await.unwrap();
        if list.groups[0].active_node.is_some() {
            return list;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("nobody holds group 1");
}

#[tokio::test]
async fn standalone_node_activates_eligible_groups() {
    let fixture = fixture_with_groups("groups-alone").await;
    let list = wait_for_active_group(&fixture).await;
    let active_nodes: Vec<_> = list.groups.iter().map(|group| group.active_node.as_deref()).collect();
    assert_eq!(active_nodes, [Some("n1"), None, None]);
    let role = |index: usize| list.groups[index].nodes[0].role.clone();
    assert_eq!([role(0), role(1), role(2)], [GroupRole::Active, GroupRole::Unfit, GroupRole::Unfit]);
    assert!(
        list.groups[2].nodes[0].problems[0]
            .contains("the group requires port elsewhere, but node.toml has no"),
        "{list:?}"
    );
    let status: Status = fixture.client.get(request::Status).await.unwrap();
    assert!(
        status
            .degraded_reasons
            .iter()
            .any(|problem| problem.contains("has no active node") && problem.contains("group 3"))
    );
}

#[tokio::test]
async fn drain_reports_groups_still_active() {
    let fixture = fixture_with_groups("groups-drain").await;
    wait_for_active_group(&fixture).await;
    let drained: DrainReply = fixture
        .client
        .query(request::Drain, &DrainRequest { drained: true, withdraw_if_alone: false })
        .await
        .unwrap();
    assert_eq!((drained.drained, drained.still_active_groups), (true, vec![1]));
    let drained: DrainReply = fixture
        .client
        .query(request::Drain, &DrainRequest { drained: false, withdraw_if_alone: false })
        .await
        .unwrap();
    assert_eq!((drained.drained, drained.still_active_groups), (false, vec![]));
}

#[tokio::test]
async fn invalid_group_moves_are_rejected() {
    let fixture = fixture_with_groups("groups-move").await;
    wait_for_active_group(&fixture).await;
    let move_error = async |group: Option<u8>, to: Option<&str>| {
        let request =
            MoveRequest { group, target_node: to.map(str::to_owned), forced: false, if_needed: false };
        fixture.client.query(request::MoveGroups, &request).await.unwrap_err()
    };
    assert_eq!(move_error(None, Some("n1")).await.exit_code, Exit::Error);
    let init = tidegate_api::InitRequest {
        cluster_name: "c".to_owned(),
        node: None,
        addresses: vec!["127.0.0.1:0".to_owned()],
        if_needed: false,
    };
    let _: tidegate_api::JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
    for (group, to, exit, expected_text) in [
        (None, None, Exit::Usage, "--to"),
        (None, Some("n9"), Exit::Usage, "no such node"),
        (Some(9), Some("n1"), Exit::Error, "there is no redundancy group 9"),
    ] {
        let failure = move_error(group, to).await;
        assert!(
            failure.exit_code == exit && failure.message.contains(expected_text),
            "{group:?} {to:?}: {failure:?}"
        );
    }
}
