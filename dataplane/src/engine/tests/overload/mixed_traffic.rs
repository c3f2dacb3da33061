//! Checks the promises of `aging.displace_idle` on seeded mixes of traffic, in a pair whose table is full of idle
//! connections. `TIDEGATE_DISPLACEMENT_SEEDS` sets the number of seeds.

use super::sharded_pair::{STEP_MS, ShardedPair};
use super::*;
use crate::splitmix;

const POLICY_TABLES: &str = "[timeouts]\ntcp = 100\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\nearly_ageout = 1\n\
                             displace_idle = \"5s\"";
/// A multiple of every number of shards.
const CAPACITY: u32 = 4_200;
/// The replicas of the connections can lag by less than this, so they may be displaced afterwards.
const IDLE_MS: u64 = 28_000;
const TRAFFIC_MS: u64 = 20_000;
const ROUND_TRIP_MS: u64 = 50;
const RETRY_MS: u64 = 1_000;
const ATTEMPTS_MAX: u64 = 8;
/// The number of queries that a resolver sends to a working server after it has lost some to a dead one.
const LATER_QUERIES: u64 = 25;

// The destination ports tell the kinds of traffic apart.
const IDLE_PORT: u16 = 22;
const BUSY_PORT: u16 = 3389;
const STREAM_PORT: u16 = 514;
const CLIENT_PORT: u16 = 443;
const LOST_QUERY_PORT: u16 = 54;
const LATER_QUERY_PORT: u16 = 55;
const NUISANCE_PORT: u16 = 7777;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Nuisance {
    /// Datagrams to many servers, which never answer.
    Sweep,
    SynFlood,
    /// Connections that complete, and stay open.
    Connections,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Sources {
    Address,
    Subnet,
    Forged,
}

#[derive(Debug)]
struct Mix {
    seed: u64,
    shard_counts: [u16; 2],
    /// All inside hosts share one /64.
    is_lan_ipv6: bool,
    streams: u64,
    do_streams_start_late: bool,
    has_dead_resolver: bool,
    nuisance: Option<(Nuisance, Sources)>,
    nuisance_flows_per_step: u64,
    clients_per_burst: u64,
    /// When one inside host, a resolver, begins to lose queries.
    loss_at_ms: Option<u64>,
}

impl Mix {
    fn new(seed: u64) -> Mix {
        let mut draws = (0..).map(|n| splitmix::finalize(splitmix::finalize(seed + 1).wrapping_add(n)));
        let mut below = |end: u64| draws.next().unwrap() % end;
        let kind = [Nuisance::Sweep, Nuisance::SynFlood, Nuisance::Connections][below(3) as usize];
        let sources = [Sources::Address, Sources::Subnet, Sources::Forged][below(3) as usize];
        Mix {
            seed,
            shard_counts: [0; 2].map(|_| 1 + below(8) as u16),
            is_lan_ipv6: below(4) == 0,
            streams: below(u64::from(CAPACITY) * 7 / 100),
            do_streams_start_late: below(3) == 0,
            has_dead_resolver: below(2) == 0,
            nuisance: Some((kind, sources)).filter(|it| *it != (Nuisance::Connections, Sources::Forged)),
            nuisance_flows_per_step: 1 + below(8),
            clients_per_burst: 1 + below(150),
            loss_at_ms: (below(3) > 0).then(|| IDLE_MS + below(120) * 100),
        }
    }

    fn inside_flow(&self, protocol: u8, dst_port: u16, number: u64) -> Tuple {
        let hosts =
            if self.is_lan_ipv6 { ["fd02::1000", REMOTE_SERVER_V6] } else { ["10.2.1.0", REMOTE_SERVER] };
        let [src, dst] =
            [(0, 199), (1, 97)].map(|(side, count)| offset_address(ip(hosts[side]), (number % count) as u16));
        Tuple { src, dst, src_port: 10_000 + number as u16, dst_port, protocol }
    }

    fn resolver_query(&self, dst_port: u16, number: u64) -> Tuple {
        let src = ip(if self.is_lan_ipv6 { "fd02::53" } else { "10.2.1.253" });
        Tuple { src, ..self.inside_flow(proto::UDP, dst_port, number) }
    }

    fn is_forged(&self, kind: Nuisance) -> bool {
        self.nuisance == Some((kind, Sources::Forged))
    }
}

fn nuisance_flow(kind: Nuisance, sources: Sources, number: u64) -> Tuple {
    let (first_source, count, first_target) = match sources {
        Sources::Address => (VISITOR, 1, "10.2.8.0"),
        Sources::Subnet => (VISITOR_V6, 50, "fd02:0:8::"),
        Sources::Forged => ("100.64.0.0", 60_000, "10.2.8.0"),
    };
    Tuple {
        src: offset_address(ip(first_source), (number % count) as u16),
        dst: offset_address(ip(first_target), (number % 251) as u16),
        src_port: 10_000 + number as u16,
        dst_port: NUISANCE_PORT,
        protocol: if kind == Nuisance::Sweep { proto::UDP } else { proto::TCP },
    }
}

/// A host that connects or asks, and tries again if it is refused.
struct Client {
    flow: Tuple,
    due_at_ms: u64,
    attempts: u64,
    awaits_answer: bool,
}

impl Client {
    /// Returns false once the client has finished.
    fn run(&mut self, pair: &mut ShardedPair, mix: &Mix, now_ms: u64) -> bool {
        let (flow, shard) = (self.flow, pair.shard(&self.flow));
        if std::mem::take(&mut self.awaits_answer) {
            let is_served = shard.complete_flow(&flow, &flow);
            assert!(is_served || mix.is_forged(Nuisance::SynFlood), "a client hangs: {flow:?} in {mix:?}");
            return false;
        }
        (self.awaits_answer, self.attempts) = (shard.start_flow(&flow).is_ok(), self.attempts + 1);
        self.due_at_ms = now_ms + if self.awaits_answer { ROUND_TRIP_MS } else { RETRY_MS };
        // Nothing tells a real query from a forged datagram.
        let may_fail = flow.protocol == proto::UDP && mix.is_forged(Nuisance::Sweep)
            || mix.is_forged(Nuisance::SynFlood);
        assert!(self.attempts <= ATTEMPTS_MAX || may_fail, "a host cannot connect: {flow:?} in {mix:?}");
        true
    }
}

/// Lets the resolver lose 80 queries in 0.4 s, and from two seconds later ask a working server five times per second,
/// without retries. Returns such a query if it has passed.
fn run_resolver(pair: &mut ShardedPair, mix: &Mix, now_ms: u64) -> Option<Client> {
    let elapsed_ms = now_ms.checked_sub(mix.loss_at_ms?)?;
    for number in (elapsed_ms / 5..(elapsed_ms + STEP_MS) / 5).filter(|number| *number < 80) {
        let flow = mix.resolver_query(LOST_QUERY_PORT, number);
        _ = pair.shard(&flow).start_flow(&flow);
    }
    let number = elapsed_ms.checked_sub(2_400).filter(|ms| ms % 200 == 0)? / 200;
    let flow = mix.resolver_query(LATER_QUERY_PORT, number);
    let has_passed = number < LATER_QUERIES && pair.shard(&flow).start_flow(&flow).is_ok();
    has_passed.then_some(Client { flow, due_at_ms: now_ms + ROUND_TRIP_MS, attempts: 1, awaits_answer: true })
}

fn answered_sessions(pair: &ShardedPair) -> u64 {
    let hot_lines = pair.nodes[0].iter().flat_map(|lab| lab.engine.shard_state.sessions.hot_lines());
    let is_answered = |state| matches!(State::from_u8(state), State::Established | State::Replied);
    hot_lines.filter(|hot| hot.in_use() && is_answered(hot.connection_state)).count() as u64
}

fn check(mix: &Mix) {
    let mut pair = ShardedPair::new(&policy_with(POLICY_TABLES), CAPACITY, mix.shard_counts, mix.seed);
    let streams: Vec<_> = (0..mix.streams).map(|n| mix.inside_flow(proto::UDP, STREAM_PORT, n)).collect();
    let busy: Vec<_> = (0..100).map(|n| mix.inside_flow(proto::TCP, BUSY_PORT, n)).collect();
    let idle = (0..u64::from(CAPACITY) * 5 / 4).map(|n| mix.inside_flow(proto::TCP, IDLE_PORT, n));
    let early_streams = if mix.do_streams_start_late { &[] } else { &streams[..] };
    early_streams.iter().for_each(|flow| _ = pair.shard(flow).start_flow(flow).unwrap());
    for (number, flow) in busy.iter().copied().chain(idle).enumerate() {
        _ = pair.shard(&flow).open_flow(&flow);
        if number % 50 == 0 {
            pair.step();
        }
    }
    let (filled, mut clients) = (answered_sessions(&pair), Vec::new());
    let (mut client_count, mut nuisance_count, mut idle_displaced, mut resolved) = (0, 0, 0, 0);
    for now_ms in (0..IDLE_MS + TRAFFIC_MS + ATTEMPTS_MAX * RETRY_MS).step_by(STEP_MS as usize) {
        let has_traffic = now_ms >= IDLE_MS;
        if now_ms % 2_000 == 0 {
            let sending = if has_traffic { &streams } else { early_streams };
            sending.iter().for_each(|flow| _ = pair.shard(flow).start_flow(flow));
            assert!(busy.iter().all(|flow| pair.shard(flow).forwards(flow, ACK, 1001, 5001)), "{mix:?}");
        }
        if let Some((kind, sources)) = mix.nuisance.filter(|_| has_traffic) {
            for _ in 0..mix.nuisance_flows_per_step {
                let flow = nuisance_flow(kind, sources, nuisance_count);
                nuisance_count += 1;
                let shard = pair.shard(&flow);
                if shard.start_flow(&flow).is_ok() && kind == Nuisance::Connections {
                    shard.complete_flow(&flow, &flow);
                }
            }
        }
        // Ten queries per second, each with retries after one and three seconds.
        for age_ms in [0, 1_000, 3_000].into_iter().filter(|_| mix.has_dead_resolver && now_ms % 100 == 0) {
            let flow = mix.inside_flow(proto::UDP, 53, now_ms.saturating_sub(age_ms) / 100);
            _ = (now_ms >= IDLE_MS + age_ms).then(|| pair.shard(&flow).start_flow(&flow));
        }
        if now_ms % 5_000 == 0 && (IDLE_MS..IDLE_MS + TRAFFIC_MS).contains(&now_ms) {
            for _ in 0..mix.clients_per_burst {
                // Streams that have just begun look like a sweep, and take the room of the queries.
                let is_query = client_count % 10 == 9 && !mix.do_streams_start_late;
                let flow = mix.inside_flow(
                    if is_query { proto::UDP } else { proto::TCP },
                    CLIENT_PORT,
                    client_count,
                );
                clients.push(Client { flow, due_at_ms: now_ms, attempts: 0, awaits_answer: false });
                client_count += 1;
            }
        }
        if let Some(query) = run_resolver(&mut pair, mix, now_ms) {
            clients.push(query);
            resolved += 1;
        }
        clients.retain_mut(|client| client.due_at_ms > now_ms || client.run(&mut pair, mix, now_ms));
        for ended in pair.step() {
            let is_in_use = [BUSY_PORT, STREAM_PORT].contains(&ended.tuple.dst_port);
            assert!(!is_in_use, "{:?} has ended at {now_ms} ms in {mix:?}", ended.tuple);
            idle_displaced += u64::from(ended.tuple.dst_port == IDLE_PORT);
        }
        if now_ms % 1_000 == 0 {
            let [active, standby] = pair.session_counts();
            assert!(standby >= active, "the standby has {standby} of {active} sessions in {mix:?}");
            let late_streams = mix.streams - early_streams.len() as u64;
            let lost = filled.saturating_sub(answered_sessions(&pair) + late_streams);
            assert!(
                lost <= u64::from(CAPACITY) / 20,
                "unanswered flows have ended {lost} sessions in {mix:?}"
            );
        }
    }
    // Forged flows and new streams can use up the room, and other hosts then come first.
    let is_room_left = !mix.do_streams_start_late && mix.nuisance.is_none_or(|it| it.1 != Sources::Forged);
    assert!(
        mix.loss_at_ms.is_none() || !is_room_left || resolved > LATER_QUERIES / 2,
        "only {resolved} of the resolver's later queries have passed in {mix:?}"
    );
    // The tenth of one source, the twentieth of the unanswered flows, and what real hosts needed.
    let allowed = u64::from(CAPACITY) * 15 / 100 + client_count + resolved + mix.streams;
    assert!(
        (1..=allowed).contains(&idle_displaced),
        "{idle_displaced} idle connections have ended in {mix:?}"
    );
}

#[test]
fn one_host_cannot_hurt_the_others() {
    let seeds: u64 = std::env::var("TIDEGATE_DISPLACEMENT_SEEDS").map_or(6, |it| it.parse().unwrap());
    let failed: Vec<_> =
        (0..seeds).filter(|seed| std::panic::catch_unwind(|| check(&Mix::new(*seed))).is_err()).collect();
    assert_eq!(failed, [0; 0]);
}
