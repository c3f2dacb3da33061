//! Tests redundancy groups over the control socket. The lab tests cover moves between nodes.

use super::tests::ControlRig;
use crate::fake;
use std::time::Duration;
use tidegate_api::GroupRole;
use tidegate_api::exit::Exit;
use tidegate_api::question;
use tidegate_api::{DrainReply, DrainRequest, GroupList, MoveRequest, Status};

const GROUPS: &str = "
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

async fn rig(name: &str) -> ControlRig {
    let dir = fake::folder(name);
    let (node, tasks) = fake::node(&dir, 1, 1_000, &[]);
    std::fs::write(dir.join("policy.toml"), format!("{}{GROUPS}", fake::POLICY)).unwrap();
    node.reload(false, None).await.unwrap();
    ControlRig::serving(dir, node, tasks)
}

async fn groups(rig: &ControlRig) -> GroupList {
    // The groups get their active node shortly after the policy is loaded.
    for _ in 0..1_000 {
        let list: GroupList = rig.client.get(question::Groups).await.unwrap();
        if list.groups[0].holder.is_some() {
            return list;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("nobody holds group 1");
}

#[tokio::test]
async fn a_node_in_no_cluster_holds_what_it_can() {
    let rig = rig("groups-alone").await;
    let list = groups(&rig).await;
    let holders: Vec<_> = list.groups.iter().map(|group| group.holder.as_deref()).collect();
    assert_eq!(holders, [Some("n1"), None, None]);
    let role = |at: usize| list.groups[at].nodes[0].role.clone();
    assert_eq!([role(0), role(1), role(2)], [GroupRole::Holder, GroupRole::Unfit, GroupRole::Unfit]);
    assert!(
        list.groups[2].nodes[0].problems[0]
            .contains("the group requires port elsewhere, but node.toml has no"),
        "{list:?}"
    );
    let status: Status = rig.client.get(question::Status).await.unwrap();
    assert!(status.degraded.iter().any(|why| why.contains("has no active node") && why.contains("group 3")));
}

#[tokio::test]
async fn a_drained_node_says_what_it_still_holds() {
    let rig = rig("groups-drain").await;
    groups(&rig).await;
    let drained: DrainReply = rig.client.ask(question::Drain, &DrainRequest { drained: true }).await.unwrap();
    assert_eq!((drained.drained, drained.still_held), (true, vec![1]));
    let drained: DrainReply =
        rig.client.ask(question::Drain, &DrainRequest { drained: false }).await.unwrap();
    assert_eq!((drained.drained, drained.still_held), (false, vec![]));
}

#[tokio::test]
async fn groups_move_in_a_cluster_only_and_where_it_makes_sense() {
    let rig = rig("groups-move").await;
    groups(&rig).await;
    let shift = async |group: Option<u8>, to: Option<&str>| {
        let request = MoveRequest { group, to: to.map(str::to_owned), forced: false };
        rig.client.ask(question::MoveGroups, &request).await.unwrap_err()
    };
    assert_eq!(shift(None, Some("n1")).await.exit, Exit::Error);
    let found = tidegate_api::InitRequest {
        name: "c".to_owned(),
        node: None,
        addresses: vec!["127.0.0.1:0".to_owned()],
    };
    let _: tidegate_api::Joined = rig.client.ask(question::InitCluster, &found).await.unwrap();
    for (group, to, exit, says) in [
        (None, None, Exit::Usage, "--to"),
        (None, Some("n9"), Exit::Usage, "no such node"),
        (Some(9), Some("n1"), Exit::Error, "there is no redundancy group 9"),
    ] {
        let failure = shift(group, to).await;
        assert!(failure.exit == exit && failure.message.contains(says), "{group:?} {to:?}: {failure:?}");
    }
}
