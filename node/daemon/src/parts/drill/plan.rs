//! Builds the steps of a drill from its name and a cluster snapshot.

use super::catalogue::{Drill, Hurts};
use super::flood::{self, FILLED_PERCENT};
use super::scene::Scene;
use tidegate_api::MemberRole;
use tidegate_api::{CutWay, DrillPlan, NodeFault, NodeLook};

/// Duration of a fault that blocks, drops or delays packets.
const IMPAIRED_MS: u64 = 8_000;
/// Duration of a daemon pause.
const FROZEN_MS: u64 = 5_000;
/// Maximum time for which the session tables stay flooded.
const FILLED_MS: u64 = 55_000;
/// Time allowed for a killed daemon to be restarted by its supervisor and to resync.
pub(crate) const BACK_S_MAX: u64 = 60;

/// One step of a drill.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Act {
    /// Makes a node inject a fault into itself.
    Fault {
        node: String,
        fault: NodeFault,
        lasts_ms: u64,
    },
    /// Moves the virtual addresses to the given node.
    Move {
        to: String,
    },
    /// Restores selection of the active node by priority, where that applied before the drill.
    Reset,
    Pause {
        ms: u64,
    },
    /// Waits until a killed daemon is running again.
    Back {
        node: String,
    },
    /// Waits until the cluster is healthy again.
    Whole,
    /// Waits until all forwarding nodes have started aggressive ageing.
    AgeingStarted,
    /// Waits until the session table of the named node is below the low watermark.
    AgedOut {
        node: String,
    },
    /// Waits until all forwarding nodes have stopped aggressive ageing.
    AgeingEnded,
    /// Ends all faults.
    End,
    /// Applies a policy change and then rolls it back.
    Policy,
}

/// The expected effect of a drill on the active node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AddressHolder {
    /// Another node must take over, at least temporarily.
    Changes,
    /// No takeover may happen.
    Stays,
    /// Either outcome is acceptable.
    Any,
}

/// The expectations of one drill, in addition to the checks common to all drills.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Promise {
    pub(crate) holder: AddressHolder,
    /// Maximum traffic gap of any flow.
    pub(crate) gap_ms_max: u64,
    /// No datagram may be lost.
    pub(crate) lossless: bool,
    /// Aggressive ageing must run during the drill.
    pub(crate) ages: bool,
}

/// A planned drill that is ready to run.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct ReadyDrill {
    pub(crate) shown: DrillPlan,
    pub(crate) acts: Vec<Act>,
    pub(crate) promise: Promise,
}

/// Plans a drill. `asked` is the member that received the operator's command, and `wanted` is the target
/// node, if the operator chose one. The error explains why the drill cannot run in this cluster.
pub(crate) fn plan(
    drill: &Drill,
    scene: &Scene,
    asked: &str,
    wanted: Option<&str>,
) -> Result<ReadyDrill, String> {
    let hurt = hurt(drill, scene, asked, wanted)?;
    may(drill, scene, &hurt)?;
    let dies = dying(drill, scene, &hurt);
    let conductor = conductor(scene, asked, &dies)?;
    let acts = acts(drill, scene, &hurt)?;
    let promise = promise(drill, scene);
    let hurts: Vec<String> = hurt.iter().map(|it| it.status.node.clone()).collect();
    let named = hurts.join(", ");
    let limit = match scene.forwarding().any(|it| !it.holds.is_empty()) {
        true => format!(
            "; if `--probe` is given, no traffic gap is longer than {:.1} s",
            promise.gap_ms_max as f64 / 1e3
        ),
        false => String::new(),
    };
    let shown = DrillPlan {
        name: drill.name.to_owned(),
        does: drill.does.replace("{node}", &named),
        expects: drill.expects.replace("{node}", &named) + &limit,
        hurts,
        conductor: conductor.status.node.clone(),
        lasts_s_max: acts.iter().map(lasts_s).sum::<u64>() + BACK_S_MAX,
        warning: promise.ages.then(|| flood::WARNING.to_owned()),
    };
    Ok(ReadyDrill { shown, acts, promise })
}

fn lasts_s(act: &Act) -> u64 {
    match act {
        Act::Pause { ms } => ms.div_ceil(1_000),
        Act::Back { .. } | Act::Whole | Act::AgeingStarted | Act::AgedOut { .. } | Act::AgeingEnded => {
            BACK_S_MAX
        }
        Act::Policy => 20,
        Act::Fault { .. } | Act::Move { .. } | Act::Reset | Act::End => 5,
    }
}

/// Selects the target nodes.
fn hurt<'a>(
    drill: &Drill,
    scene: &'a Scene,
    asked: &str,
    wanted: Option<&str>,
) -> Result<Vec<&'a NodeLook>, String> {
    if let Some(name) = wanted {
        if !drill.hurts.is_one() {
            return Err(format!(
                "the drill `{}` always targets {}; omit `--node`",
                drill.name,
                drill.hurts.in_words()
            ));
        }
        let known = || scene.members.iter().map(|it| &*it.status.node).collect::<Vec<_>>().join(", ");
        let it = scene
            .member(name)
            .ok_or_else(|| format!("unknown member {name}; the members are {}", known()))?;
        if it.status.role != MemberRole::Node && drill.hurts != Hurts::Leader {
            return Err(format!(
                "{name} is a witness, but the drill `{}` must target a forwarding node",
                drill.name
            ));
        }
        return Ok(vec![it]);
    }
    let nobody = || "the cluster has no forwarding node".to_owned();
    let first = |it: Option<&'a NodeLook>| it.map(|it| vec![it]).ok_or_else(nobody);
    match drill.hurts {
        Hurts::Holder => first(scene.holder().or_else(|| scene.forwarding().next())),
        Hurts::Leader => {
            scene.leader().map(|it| vec![it]).ok_or_else(|| "the cluster has no Raft leader".to_owned())
        }
        // Choose the node that is active for the fewest groups. Among equals, prefer a node other than the
        // one that received the operator's command.
        Hurts::Standby => {
            first(scene.forwarding().min_by_key(|it| (it.holds.len(), it.status.node == asked)))
        }
        Hurts::All => Ok(scene.forwarding().collect()),
        Hurts::Others => {
            let left = scene.forwarding().min_by_key(|it| it.status.node != asked).map(|it| &it.status.node);
            Ok(scene.members.iter().filter(|it| Some(&it.status.node) != left).collect())
        }
        // One node must stay up to coordinate the drill.
        Hurts::EachInTurn => Ok(scene.forwarding().filter(|it| it.status.node != asked).collect()),
    }
}

/// Checks that the cluster meets the drill's requirements and that the target nodes allow its faults.
fn may(drill: &Drill, scene: &Scene, hurt: &[&NodeLook]) -> Result<(), String> {
    if scene.forwarding().count() < 2 {
        return Err("the drill needs at least two forwarding nodes, so that one can take over".to_owned());
    }
    let is_split = drill.needs.contains(&"cut") || drill.hurts == Hurts::Leader;
    if is_split && scene.members.len() < 3 {
        return Err(
            "the drill needs at least three members, because a two-member cluster loses quorum when one \
             member fails or is isolated\n  \
             help: add a witness"
                .to_owned(),
        );
    }
    if drill.needs.contains(&"switchover") && hurt.iter().all(|it| it.holds.is_empty()) {
        return Err("the target node has no virtual addresses to move\n  help: define a [[group]] in the \
                    policy, and target its active node"
            .to_owned());
    }
    let mut policies = scene.members.iter().filter_map(|it| it.status.cluster.as_ref()).map(|it| &it.policy);
    if drill.name == "policy-under-failure"
        && let Some(pending) = policies.find_map(|it| it.pending.as_ref())
    {
        return Err(format!(
            "policy revision {} is awaiting confirmation. This drill changes the policy, and that change \
             would make the unconfirmed revision permanent\n  help: run `tidegate policy confirm` or wait \
             for the automatic rollback",
            pending.revision
        ));
    }
    if drill.needs.contains(&"fill") {
        flood::check_preconditions(scene)?;
    }
    for it in hurt {
        let allowed = &it.faults.allowed;
        let Some(missing) = drill.needs.iter().find(|word| !allowed.iter().any(|it| it == *word)) else {
            continue;
        };
        let all: Vec<String> =
            allowed.iter().map(|it| &**it).chain([*missing]).map(|word| format!("\"{word}\"")).collect();
        return Err(format!(
            "node.toml on {} does not allow the fault `{missing}`\n  help: add this line under [drill] in that \
             node's node.toml, then restart its daemon:\n    allow = [{}]",
            it.status.node,
            all.join(", ")
        ));
    }
    Ok(())
}

/// Returns the nodes that the drill makes unavailable for a while.
fn dying<'a>(drill: &Drill, scene: &'a Scene, hurt: &[&'a NodeLook]) -> Vec<&'a str> {
    match drill.name {
        "table-flood" | "switchover" => Vec::new(),
        "flood-and-kill" => {
            scene.holder().or(hurt.first().copied()).map(|it| &*it.status.node).into_iter().collect()
        }
        _ => hurt.iter().map(|it| &*it.status.node).collect(),
    }
}

/// Selects the drill's coordinator, preferring the node that received the command if it stays available
/// throughout.
fn conductor<'a>(scene: &'a Scene, asked: &str, dying: &[&str]) -> Result<&'a NodeLook, String> {
    let stays = |it: &&NodeLook| !dying.contains(&&*it.status.node);
    // Only a forwarding node can coordinate. Members do not accept drill requests from a witness, which could
    // otherwise take down the whole cluster.
    let left = scene.forwarding().filter(stays);
    let conductor = left.min_by_key(|it| it.status.node != asked);
    conductor.ok_or_else(|| {
        "the drill would disrupt every node, but one node must stay up to run the drill. A witness cannot \
         run drills"
            .to_owned()
    })
}

fn acts(drill: &Drill, scene: &Scene, hurt: &[&NodeLook]) -> Result<Vec<Act>, String> {
    let node = hurt.first().map(|it| it.status.node.clone()).unwrap_or_default();
    let does = |node: &str, fault, lasts_ms| Act::Fault { node: node.to_owned(), fault, lasts_ms };
    let dies = |node: &str| [does(node, NodeFault::Exit, 0), Act::Back { node: node.to_owned() }];
    let impaired = |fault| vec![does(&node, fault, IMPAIRED_MS), Act::Pause { ms: IMPAIRED_MS }];
    let filled = |node: &str| {
        let fill = NodeFault::Fill { percent: FILLED_PERCENT };
        [does(node, fill, FILLED_MS), Act::AgeingStarted].into_iter()
    };
    // The dummy sessions are removed only after the measurement.
    let recovered: [Act; 2] = [Act::AgeingEnded, Act::End];
    let other = || {
        let other = scene.forwarding().find(|it| it.status.node != node);
        other
            .map(|it| it.status.node.clone())
            .ok_or_else(|| "the cluster has no other forwarding node".to_owned())
    };
    let everybody = Vec::new;
    Ok(match drill.name {
        "switchover" => vec![
            Act::Move { to: other()? },
            Act::Pause { ms: 2_000 },
            Act::Move { to: node },
            Act::Pause { ms: 1_000 },
            Act::Reset,
        ],
        "kill-active" | "leader-kill" => dies(&node).into(),
        "freeze-active" => {
            vec![does(&node, NodeFault::Freeze, FROZEN_MS), Act::Pause { ms: FROZEN_MS }]
        }
        "sync-cut" => {
            let others = scene.forwarding().map(|it| it.status.node.clone()).filter(|it| *it != node);
            impaired(NodeFault::Cut { peers: others.collect(), way: CutWay::Both })
        }
        "one-way-cut" => impaired(NodeFault::Cut { peers: everybody(), way: CutWay::Out }),
        "partition" => impaired(NodeFault::Cut { peers: everybody(), way: CutWay::Both }),
        "sync-switch" => {
            let cut = || NodeFault::Cut { peers: everybody(), way: CutWay::Both };
            let each = hurt.iter().map(|it| does(&it.status.node, cut(), IMPAIRED_MS));
            each.chain([Act::Pause { ms: IMPAIRED_MS }]).collect()
        }
        "rolling-restart" => {
            let each = hurt.iter().map(|it| dies(&it.status.node));
            each.flat_map(|two| two.into_iter().chain([Act::Whole])).collect()
        }
        "restart-storm" => (0..3).flat_map(|_| dies(&node)).collect(),
        "slow-peer" => impaired(NodeFault::Delay { peers: everybody(), delay_ms: 200 }),
        "sync-loss" => impaired(NodeFault::Loss { peers: everybody(), percent: 10 }),
        "table-flood" => filled(&node).chain([Act::AgedOut { node }]).chain(recovered).collect(),
        "flood-and-kill" => {
            let holder = scene.holder().map_or(node, |it| it.status.node.clone());
            let heir = scene.forwarding().find(|it| it.status.node != holder);
            let heir = heir
                .map(|it| it.status.node.clone())
                .ok_or_else(|| "the cluster has no other forwarding node".to_owned())?;
            let [kill, back]: [Act; 2] = dies(&holder);
            filled(&heir).chain([kill, Act::AgedOut { node: heir }, back]).chain(recovered).collect()
        }
        "policy-under-failure" => {
            let cut = NodeFault::Cut { peers: everybody(), way: CutWay::Both };
            vec![does(&node, cut, IMPAIRED_MS), Act::Policy, Act::Pause { ms: IMPAIRED_MS }]
        }
        unknown => return Err(format!("unknown drill {unknown}")),
    })
}

fn promise(drill: &Drill, scene: &Scene) -> Promise {
    // TCP retransmits after 0.2 s and then backs off exponentially, so a segment lost in an outage can be
    // delayed by up to twice the length of the outage.
    let outage_ms = 4 * scene.detection_ms() + 1_000;
    let quiet = Promise { holder: AddressHolder::Stays, gap_ms_max: 1_000, lossless: false, ages: false };
    let has_groups = scene.holder().is_some();
    let takes_over = Promise {
        holder: if has_groups { AddressHolder::Changes } else { AddressHolder::Any },
        gap_ms_max: outage_ms,
        ..quiet
    };
    match drill.name {
        "switchover" => Promise { holder: AddressHolder::Changes, lossless: true, ..quiet },
        "kill-active" | "freeze-active" | "partition" => takes_over,
        "leader-kill" | "rolling-restart" => Promise { holder: AddressHolder::Any, ..takes_over },
        "table-flood" => Promise { ages: true, ..quiet },
        // Every active node stays active, even if there are several.
        "sync-switch" => quiet,
        "flood-and-kill" => Promise { ages: true, ..takes_over },
        // If every node is active for some group, then so is the target, and a takeover is allowed.
        _ if scene.forwarding().all(|it| !it.holds.is_empty()) => {
            Promise { holder: AddressHolder::Any, ..takes_over }
        }
        _ => quiet,
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalogue::{DRILLS, find};
    use super::super::scene::tests::{cluster, pair};
    use super::*;

    fn planned(name: &str, scene: &Scene, asked: &str) -> Result<ReadyDrill, String> {
        plan(find(name).unwrap(), scene, asked, None)
    }

    #[test]
    fn every_drill_finds_whom_it_hurts_and_somebody_else_to_conduct_it() {
        // Fails if the coordinator is chosen before the targets, which lets a node coordinate its own
        // failure.
        let scene = cluster();
        for drill in &DRILLS {
            for asked in ["a", "b"] {
                let plan = planned(drill.name, &scene, asked).unwrap();
                let dies = |act: &Act| match act {
                    Act::Fault { fault: NodeFault::Fill { .. }, .. } => false,
                    Act::Fault { node, .. } => *node == plan.shown.conductor,
                    _ => false,
                };
                assert!(!plan.acts.iter().any(dies), "{} asked at {asked}: {plan:?}", drill.name);
                assert!(!plan.shown.does.contains('{') && !plan.shown.expects.contains('{'), "{plan:?}");
            }
        }
        // `a` is the active node, and `w` is the Raft leader.
        let hurts = |name| planned(name, &scene, "a").unwrap().shown.hurts;
        assert_eq!([hurts("kill-active"), hurts("leader-kill")], [["a"], ["w"]]);
        assert_eq!((hurts("sync-cut"), hurts("restart-storm")), (vec!["b".into()], vec!["b".into()]));
    }

    #[test]
    fn what_a_node_does_not_allow_is_refused_with_the_line_to_write() {
        let mut scene = cluster();
        scene.members[0].faults.allowed = vec!["switchover".into(), "cut".into()];
        let refused = planned("kill-active", &scene, "b").unwrap_err();
        assert!(refused.contains("allow = [\"switchover\", \"cut\", \"exit\"]"), "{refused}");
        planned("partition", &scene, "b").unwrap();
    }

    #[test]
    fn policy_drill_refuses_unconfirmed_policy() {
        let mut scene = cluster();
        let pending =
            tidegate_api::PendingPolicy { revision: 4, remaining_s: 9.0, fallback_revision: Some(3) };
        scene.members[1].status.cluster.as_mut().unwrap().policy.pending = Some(pending);
        assert!(planned("policy-under-failure", &scene, "a").unwrap_err().contains("policy confirm"));
        planned("partition", &scene, "a").unwrap();
    }

    #[test]
    fn a_pair_without_a_witness_is_not_cut_apart() {
        let scene = pair();
        for name in ["partition", "sync-cut", "policy-under-failure", "leader-kill"] {
            assert!(planned(name, &scene, "a").unwrap_err().contains("witness"), "{name}");
        }
        let plan = planned("rolling-restart", &scene, "a").unwrap();
        assert_eq!((plan.shown.conductor, plan.shown.hurts), ("a".to_owned(), vec!["b".to_owned()]));
    }

    #[test]
    fn a_named_node_is_hurt_if_it_can_be() {
        let scene = cluster();
        let on = |name, node| plan(find(name).unwrap(), &scene, "a", Some(node));
        assert_eq!(on("sync-cut", "a").unwrap().shown.hurts, ["a"]);
        assert!(on("sync-cut", "x").unwrap_err().contains("a, b, w"));
        assert!(on("sync-cut", "w").unwrap_err().contains("witness"));
        assert!(on("flood-and-kill", "a").unwrap_err().contains("--node"));
    }
}
