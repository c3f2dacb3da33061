//! Judges a site by what its hosts experience, without knowing the path table.

use super::hosts::{Conversation, Kind};
use super::world::*;
use super::*;
use tidegate_health::uplink::{TICK_MS, UplinkHealth};

const SETTLE_MS: u64 = 10_000;
/// The time in which the probes notice that a line works again.
const NOTICE_MS: u64 = 1_500;
/// A lasting fault has had all its effects on the routes by then.
const LASTING_FAULT_OBSERVED_MS: u64 = 35_000;

/// Plain Linux: every packet takes the best route, and keeps the translation that the first one got.
struct Linux {
    source: Addr,
    /// Linux knows no lossy lines. Tidegate may avoid a lossy primary line only with the flows that start afterwards.
    /// The operator has asked a rule's flows to leave a lossy line, unless it has answered them.
    ignores_loss: bool,
}

impl Linux {
    fn start(world: &World, flow: &Conversation) -> Linux {
        let family = world.plan.scenario.2;
        let source = match world.best_line(world.health, &flow.sent) {
            _ if flow.from != Lan => flow.sent.dst,
            _ if flow.sent.src != ip(HOST[family]) && flow.sent.dst != ip(EMBEDDED_REMOTE) => flow.sent.src,
            ProviderA => ip(PUBLIC_A[family]),
            _ => ip(PUBLIC_B[family]),
        };
        let is_older = flow.from != Lan || !world.health.contains(&UplinkHealth::Lossy);
        let falls_back = world.plan.rule == Some(RuleTable::OfUplink)
            && flow.sent.src == ip(HOST[family])
            && flow.kind == Kind::OneWay;
        Linux { source, ignores_loss: is_older && !world.plan.shares_load && !falls_back }
    }

    fn works(&self, world: &World, flow: &Conversation) -> bool {
        let health = world
            .health
            .map(|it| if it == UplinkHealth::Lossy && self.ignores_loss { UplinkHealth::Up } else { it });
        let remote = if flow.from == Lan { features::routed(flow.sent).dst } else { flow.sent.src };
        !world.is_dead(flow.from) && world.delivers(world.best_line(health, &flow.sent), self.source, remote)
    }
}

fn conversations(plan: &Plan, fault_ms: u64) -> Vec<Conversation> {
    let family = plan.scenario.2;
    let parties = [
        (Lan, HOST, REMOTE),
        (Lan, HOST, PARTNER),
        (Lan, SINGLE_HOMED, REMOTE),
        (Lan, SINGLE_HOMED, PARTNER),
        (Lan, DUAL_HOMED, REMOTE),
        (Lan, [HOST[V4], DUAL_HOMED[V6]], HEAD_OFFICE),
        (ProviderA, REMOTE, SINGLE_HOMED),
        (ProviderA, PARTNER, SINGLE_HOMED),
        (ProviderA, REMOTE, PUBLIC_A),
        (ProviderB, REMOTE, PUBLIC_B),
    ];
    let mut flows = Vec::new();
    let nat64 = (family == V4).then_some((Lan, [HOST[V6]; 2], [EMBEDDED_REMOTE; 2]));
    for (from, client, server) in
        parties.into_iter().chain(plan.rule.map(|_| (Lan, HOST, TRUNK))).chain(nat64)
    {
        for kind in [Kind::Tcp, Kind::Udp, Kind::OneWay] {
            for start_ms in [0, FAULT_START_MS + fault_ms - 1_000] {
                let (number, protocol) =
                    (flows.len() as u16, if kind == Kind::Tcp { proto::TCP } else { proto::UDP });
                let sent =
                    Tuple { src: ip(client[family]), ..inbound(family, protocol, server, 4000 + number) };
                flows.push(Conversation::new(
                    kind,
                    from,
                    sent,
                    start_ms + u64::from(number / 2 % 4) * TICK_MS,
                ));
            }
        }
    }
    flows
}

pub(super) fn check(plan: &Plan) {
    let (mut world, fault_ms) = (World::new(*plan), plan.fault_ms.min(LASTING_FAULT_OBSERVED_MS));
    let mut flows: Vec<_> = conversations(plan, fault_ms).into_iter().map(|it| (it, None)).collect();
    while world.now_ms < world.routes_changed_at_ms.max(FAULT_START_MS + fault_ms) + SETTLE_MS
        || world.health.contains(&UplinkHealth::Recovering)
    {
        let resets = world.site.take_resets();
        for (flow, linux) in &mut flows {
            if resets.iter().any(|(_, tuple, _)| *tuple == flow.sent.reversed()) {
                flow.reset_at_ms.get_or_insert(world.now_ms);
            }
            if world.now_ms >= flow.due_at_ms {
                linux.get_or_insert_with(|| Linux::start(&world, flow));
                flow.attempt(&mut world);
            }
        }
        world.tick();
    }
    let complaints: Vec<_> = flows
        .into_iter()
        .filter_map(|(flow, linux)| {
            Some(format!("{}: {flow:?}", complaint(&mut world, &flow, &linux.unwrap())?))
        })
        .collect();
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

fn complaint(world: &mut World, flow: &Conversation, linux: &Linux) -> Option<&'static str> {
    let plan = world.plan;
    if HEAD_OFFICE.map(ip).contains(&flow.sent.dst) {
        if flow.line == Some(ProviderA) && world.best_line(world.health, &flow.sent) == ProviderB {
            return Some("private traffic stays on the provider");
        }
        if flow.reset_at_ms.is_some() {
            return Some("a private connection was reset, although it cannot start again elsewhere");
        }
    }
    let has_rule = plan.rule.is_some() && flow.sent.src == ip(HOST[plan.scenario.2]);
    let can_fail_back = match flow.answered_on {
        Some(ProviderB) => !plan.shares_load,
        Some(ProviderA) => has_rule,
        _ => false,
    };
    let is_excluded = can_fail_back
        && (plan.keep_sessions == Some("none")
            || plan.keep_sessions == Some("tcp") && flow.kind != Kind::Tcp);
    let has_ended_in_outage = matches!(plan.fault, Fault::Silence | Fault::NoCarrier)
        && flow.reset_at_ms.is_some_and(|at| at <= FAULT_START_MS + plan.fault_ms + NOTICE_MS);
    if !flow.works && linux.works(world, flow) && !is_excluded && !has_ended_in_outage {
        return Some("the flow works on Linux");
    }
    let is_kept = PROVIDERS.into_iter().zip(world.health).any(|(line, health)| {
        [flow.answered_on, flow.line] == [Some(line); 2] && !health.is_down() && !is_excluded
    });
    let mut fresh = Conversation::new(
        flow.kind,
        flow.from,
        Tuple { src_port: flow.sent.src_port + 1_000, ..flow.sent },
        world.now_ms,
    );
    fresh.attempt(world);
    (fresh.works && !flow.works && flow.reset_at_ms.is_none() && !is_kept)
        .then_some("a new flow works, but this one hangs")
}
