//! Applies generated policy changes to generated traffic, and compares what the dry run and the watch predicted with
//! what then happened.

use super::*;
use crate::engine::tests::session_events::take_session_events;
use std::collections::BTreeMap;
use tidegate_rules::{AddressListSnapshot, AddressRanges, Policy};
use tidegate_test_support::SeededRng;

const SEEDS: u64 = 60;
const CHANGES_PER_SEED: usize = 6;
const FLOWS_PER_CHANGE: usize = 12;

/// The idle time of the newest sessions at a change. With timeouts of 4, 10 or 600 s, none expires by itself while
/// the sweep applies a change.
const ROUND_MS: u64 = 6_000;
const SWEEP_MS: u64 = 2_500;

/// The schedule `late` opens, and the rules with `expires` end, at this time.
const EDGE: i64 = 100;

const FIXED_TABLES: &str = r#"
zone = [{ name = "inside" }, { name = "outside" }, { name = "backup" }]
address_list = [{ name = "listed" }]
group = [{ id = 1, addresses = { wan1 = ["192.0.2.1", "100.64.0.1"], wan2 = "198.51.100.1" } }]
schedule = [{ name = "late", time_zone = "UTC", start = "1970-01-01 00:01:40" }]
"#;

/// The alternatives for each part of a policy. The first three parts are keys of rules.
const CHOICES: [&[&str]; 9] = [
    &[
        "enabled = false\ndestination = 'any'",
        "destination = 'listed'",
        "destination = 'any'\nschedule = 'late'",
        "destination = 'any'\ntranslated = true",
    ],
    &["", "session_ttl = 4", "session_ttl = 600", "expires = '1970-01-01T00:01:40Z'", "translated = true"],
    &["'any'", "['ftp', 'https', 'udp-any']", "['ftp', 'udp-any']", "'https'"],
    &["[timeouts]\ntcp = 4\nudp = 4\n", "[timeouts]\ntcp = 10\nudp = 10\n", LONG_TIMEOUTS, LONG_TIMEOUTS],
    &[NO_NAT, GROUP_NAT, POOL_NAT],
    &[NO_NAT, PORT_FORWARD, PORT_FORWARD, OTHER_PORT_FORWARD],
    &[NO_NAT, PREFIX_NAT],
    &[NO_NAT, NAT64, NAT64, "[[nat64]]\nname = 'lan'\nfrom = 'backup'\n"],
    &["", "# A comment changes nothing.\n"],
];
const LONG_TIMEOUTS: &str = "[timeouts]\ntcp = 600\nudp = 600\n";
const NAT64: &str = "[[nat64]]\nname = 'lan'\nfrom = 'inside'\n";
const OTHER_PORT_FORWARD: &str = "[[destination_nat]]\nname = 'host'\ndestination = '192.0.2.1'\n\
                                  protocol = ['tcp', 'udp']\ndestination_port = 443\naddress = '10.2.0.2'\nport = 8443\n";

type Choices = [&'static str; CHOICES.len()];

fn policy_text([deny, permit, applications, tables @ ..]: Choices) -> String {
    let rule = |name: &str| format!("[[rule]]\nname = '{name}'\nfrom = 'any'\nto = 'any'\nsource = 'any'\n");
    format!(
        "{FIXED_TABLES}{}application = 'https'\naction = 'deny'\n{deny}\n\
         {}destination = 'any'\napplication = {applications}\naction = 'permit'\n{permit}\n{}",
        rule("stop"),
        rule("pass"),
        tables.concat()
    )
}

struct Dice(SeededRng);

impl Dice {
    /// Returns an earlier policy, or the latest with up to two changes.
    fn next_policy(&mut self, history: &[Choices]) -> Choices {
        let mut choices = *history.last().unwrap();
        if self.0.below(3) == 0 {
            return self.0.choose(history);
        }
        for part in [self.0.below(CHOICES.len()), self.0.choose(&[0, 1, 3, 3])] {
            choices[part] = self.0.choose(CHOICES[part]);
        }
        choices
    }

    fn flow(&mut self, src_port: u16) -> (Neighbour, Tuple) {
        let (family, protocol) = (self.0.choose(&[V4, V6]), self.0.choose(&[proto::TCP, proto::UDP]));
        let (from, tuple) = match self.0.below(4) {
            0 => (ProviderA, inbound(family, protocol, PUBLIC_A, src_port)),
            1 => (Lan, Tuple { dst: ip(EMBEDDED_REMOTE), ..outbound(V6, protocol, src_port) }),
            _ => (Lan, outbound(family, protocol, src_port)),
        };
        (from, Tuple { dst_port: self.0.choose(&[443, 443, 21]), ..tuple })
    }

    fn lists(&mut self) -> Arc<AddressListSnapshot> {
        let listed = self.0.choose(&[HOST, REMOTE]).map(|it| it.parse::<IpAddr>().unwrap().into());
        let lists = [("listed".to_owned(), Arc::new(AddressRanges::from_prefixes(&listed)))];
        Arc::new(AddressListSnapshot { lists: lists.into_iter().collect(), ..Default::default() })
    }
}

fn compile(site: &mut Site, choices: Choices) -> Policy {
    let (lab, text) = (site.active(), policy_text(choices));
    let report = tidegate_policy::check_committed_policy(&text, "test.toml");
    let file = report.parsed_policy.unwrap_or_else(|| panic!("{text}{:?}", report.errors));
    lab.policy_revision += 1;
    tidegate_rules::compile(&file, lab.policy_revision, &mut lab.names).unwrap()
}

fn started_flows(site: &mut Site) -> Vec<StartedFlow> {
    let events = take_session_events(site.active()).into_iter();
    let started = |event: SessionEvent| {
        let sent = event.nat_endpoints.map_or(event.tuple, |it| it.tuple(event.tuple.protocol));
        StartedFlow {
            ingress: event.ingress_and_egress_ports[0],
            zones: event.zones,
            tuple: event.tuple,
            real: Tuple { src: event.tuple.src, src_port: event.tuple.src_port, ..sent },
            is_alg_child: event.is_alg_child,
        }
    };
    events.filter(|event| event.kind == SessionEventKind::Created).map(started).collect()
}

fn watch(site: &mut Site, candidate: &Policy) -> FlowPreview {
    let state = &mut site.active().engine.shard_state;
    state.set_has_session_watcher(true);
    FlowPreview::new(state.policy().unwrap(), candidate, &state.routes, &state.surroundings()).unwrap()
}

/// Runs one history of changes, and counts the kinds of prediction that came true.
fn check_seed(seed: u64, seen: &mut BTreeMap<&str, u64>) {
    let (mut dice, mut site) = (Dice(SeededRng::new(seed)), Site::standalone(TwoZones, NO_NAT));
    site.set_routes(&[ProviderA], &[ProviderB]);
    let routes = site.active().engine.shard_state.routes.clone();
    let mut history = vec![CHOICES.map(|part| dice.0.choose(part))];
    let (first, mut ports) = (compile(&mut site, history[0]), 2000..);
    site.active().engine.set_policy(Arc::new(first));
    for _ in 0..CHANGES_PER_SEED {
        history.push(dice.next_policy(&history));
        let context = format!("seed {seed}: {:#?}", &history[history.len() - 2..]);
        let candidate = compile(&mut site, *history.last().unwrap());
        let mut preview = watch(&mut site, &candidate);

        // The time and the lists change after the watch has begun.
        let (time, lists, lab) = (Some(dice.0.choose(&[EDGE - 1, EDGE])), dice.lists(), site.active());
        let switched = lab.engine.shard_state.policy().unwrap().at_time(time);
        lab.engine.shard_state.switch_timed_rules(&switched, lab.now);
        lab.set_address_lists((*lists).clone());
        preview.update(time, &lists, &routes);
        site.wait_ms(2 * ROUND_MS - SWEEP_MS - 300);

        let mut watched = Vec::new();
        for port in ports.by_ref().take(FLOWS_PER_CHANGE) {
            let (from, sent) = dice.flow(port);
            started_flows(&mut site);
            let Ok((to, received)) = site.try_start(from, sent) else { continue };
            let started = started_flows(&mut site)[0];
            watched.push((from, sent, started, preview.judge(&started).expect(&context)));
            let flow = Flow { from, sent, to, received };
            site.send(to, frames::transport(&received.reversed(), SYN | ACK, (5000, 1001), "")).unwrap();
            if sent.protocol == proto::TCP || dice.0.below(2) == 0 {
                site.request(&flow).unwrap();
            }
        }
        site.wait_ms(ROUND_MS);

        let candidate = candidate.at_time(time).with_address_lists(&lists);
        let (lab, mut predicted) = (site.active(), PolicyDryRunResult::default());
        let (inspector, hash) = (lab.engine.shard_state.inspector(), candidate.contents_hash());
        inspector.dry_run_policy(0, u32::MAX, &candidate, hash, lab.now, &mut predicted);
        assert!(predicted.expiring_sessions == 0 || inspector.may_expire_sessions(hash), "{context}");
        take_session_events(lab);
        lab.engine.set_policy(Arc::new(candidate));
        site.wait_ms(SWEEP_MS);
        let ends: Vec<_> = take_session_events(site.active()).iter().map(|event| event.kind).collect();
        let aged = ends.iter().filter(|it| **it == SessionEventKind::Ended(crate::session::EndReason::Aged));
        assert_eq!(
            (predicted.sessions_to_end_by_rule.values().sum(), predicted.expiring_sessions),
            (ends.len() as u64, aged.count() as u64),
            "{context}"
        );
        *seen.entry("expired").or_default() += predicted.expiring_sessions;
        *seen.entry("closed").or_default() += ends.len() as u64 - predicted.expiring_sessions;
        *seen.entry("kept").or_default() += predicted.permitted_sessions - ends.len() as u64;

        for (from, sent, started, verdict) in watched {
            let outcome = site.try_start(from, Tuple { src_port: ports.next().unwrap(), ..sent });
            let misses_server = outcome.is_ok_and(|(_, it)| it.dst == sent.dst && it.dst != started.real.dst);
            let kind = match (verdict, outcome) {
                (PreviewVerdict::Permitted, Ok(_)) if !misses_server => "permitted",
                (PreviewVerdict::Dropped(_), Ok(_)) if misses_server => "dropped",
                (PreviewVerdict::Dropped(DropReason::NatMismatch), Ok((_, it))) if !it.src.is_public() => {
                    "dropped"
                }
                (PreviewVerdict::Denied(Some(_)), Err(DropReason::PolicyDeny)) => "denied by rule",
                (PreviewVerdict::Denied(None), Err(DropReason::PolicyDefault)) => "denied by default",
                (PreviewVerdict::Dropped(predicted), Err(actual)) if predicted == actual => "dropped",
                _ => panic!("{sent:?}: {verdict:?}, but {outcome:?}; {context}"),
            };
            *seen.entry(kind).or_default() += 1;
            // A node that cannot repeat the flow still finds each denial, unless prefix translation causes it.
            let has_prefix_nat = |back: usize| history[history.len() - back].contains(&PREFIX_NAT);
            let becomes_translated =
                from == ProviderA && !sent.dst.is_v4() && has_prefix_nat(1) && !has_prefix_nat(2);
            if outcome.is_err()
                && !becomes_translated
                && (started.real.dst.is_v4() || kind != "dropped")
                && sent.dst == started.tuple.dst
            {
                let verdict = preview.judge(&StartedFlow { ingress: None, ..started });
                assert!(verdict.is_some_and(|it| it != PreviewVerdict::Permitted), "{sent:?}; {context}");
            }
        }
    }
}

#[test]
fn previews_predict_what_a_change_does() {
    let mut seen = BTreeMap::new();
    (0..SEEDS).for_each(|seed| check_seed(seed, &mut seen));
    assert!(seen.len() == 7 && seen.values().all(|count| *count >= 10), "{seen:?}");
}

// Fails if the watch reports a data connection that the candidate admits only through its control connection.
#[test]
fn watch_skips_ftp_data_connections() {
    let mut site = Site::standalone(TwoZones, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    let [active, candidate] = ["'any'", "'ftp'"].map(|applications| {
        let mut choices = CHOICES.map(|part| part[0]);
        choices[2] = applications;
        compile(&mut site, choices)
    });
    site.active().engine.set_policy(Arc::new(active));
    let preview = watch(&mut site, &candidate);
    let control = site.open(Lan, Tuple { dst_port: 21, ..outbound(V4, proto::TCP, 4000) });
    ftp_data::open_passive_transfer(&mut site, &control);
    site.open(Lan, outbound(V4, proto::TCP, 4001));
    let verdicts: Vec<_> = started_flows(&mut site).iter().map(|flow| preview.judge(flow)).collect();
    assert_eq!(verdicts, [Some(PreviewVerdict::Permitted), None, Some(PreviewVerdict::Denied(None))]);
}
