use super::*;

const TICK: Duration = Duration::from_millis(250);
const TTL: Duration = Duration::from_secs(2);

/// A node whose lookups run in simulated time. A lookup succeeds after one tick, or times out after 3 s.
struct SimulatedNode {
    id: u16,
    schedule: HostSchedule,
    names: Vec<ListAndHostName>,
    is_silent: fn(&str) -> bool,
    commit_error: Option<String>,
    running: Vec<(Instant, ListAndHostName)>,
    /// The host name and start time of every lookup.
    lookups: Vec<(String, Instant)>,
}

struct Simulation {
    nodes: Vec<SimulatedNode>,
    now: Instant,
}

impl Simulation {
    fn new(node_count: u16, hosts: impl IntoIterator<Item = String>) -> Simulation {
        let names: Vec<ListAndHostName> = hosts.into_iter().map(|host| ("x".to_owned(), host)).collect();
        let node = |id| SimulatedNode {
            id,
            schedule: HostSchedule::default(),
            names: names.clone(),
            is_silent: |_| false,
            commit_error: None,
            running: Vec::new(),
            lookups: Vec::new(),
        };
        Simulation { nodes: (1..=node_count).map(node).collect(), now: Instant::now() }
    }

    fn with_one_name(node_count: u16) -> Simulation {
        Simulation::new(node_count, ["a.example".to_owned()])
    }

    /// Advances the time. Returns the numbers of the nodes that started a lookup.
    fn run_s(&mut self, seconds: u32) -> Vec<u16> {
        self.nodes.iter_mut().for_each(|node| node.lookups.clear());
        for _ in 0..seconds * 4 {
            self.now += TICK;
            (0..self.nodes.len()).for_each(|index| self.tick(index));
        }
        self.nodes.iter().filter(|node| !node.lookups.is_empty()).map(|node| node.id).collect()
    }

    fn tick(&mut self, index: usize) {
        let (now, local_id) = (self.now, self.nodes[index].id);
        let report_of = |node: &SimulatedNode| PeerReport {
            id: node.id,
            name: format!("node{}", node.id),
            report: node.schedule.report(now),
        };
        let peers = self.nodes.iter().filter(|node| node.id != local_id).map(report_of).collect();
        let node = &mut self.nodes[index];
        node.schedule.set_survey(ClusterSurvey { local_id, commit_error: node.commit_error.clone(), peers });
        for (ends_at, key) in std::mem::take(&mut node.running) {
            if now < ends_at {
                node.running.push((ends_at, key));
                continue;
            }
            let failure = (node.is_silent)(&key.1).then(|| "timed out".to_owned());
            node.schedule.finish_lookup(&key, &RefreshOutcome { next_lookup_in: TTL, failure }, now);
        }
        for key in node.schedule.start_due_lookups(node.names.iter(), now) {
            let duration = if (node.is_silent)(&key.1) { Duration::from_secs(3) } else { TICK };
            node.lookups.push((key.1.clone(), now));
            node.running.push((now + duration, key));
        }
        assert!(node.running.len() <= 3 * MAX_LOOKUPS_PER_QUEUE);
    }

    /// Returns the reasons of the stale names on the node at `index`.
    fn stale_reasons(&self, index: usize) -> Vec<String> {
        let by_list = self.nodes[index].schedule.stale_names_by_list(self.now);
        by_list.into_values().flatten().map(|name| name.reason).collect()
    }
}

/// Fails if names late in the alphabet never get a lookup slot.
#[test]
fn longest_waiting_name_goes_first() {
    let mut simulation = Simulation::new(1, (0..1_000).map(|n| format!("host{n:03}")));
    simulation.nodes[0].is_silent = |_| true;
    simulation.run_s(120);
    simulation.run_s(60);
    let hosts: BTreeSet<&String> = simulation.nodes[0].lookups.iter().map(|(host, _)| host).collect();
    assert_eq!(hosts.len(), 1_000);
}

/// Fails if a healthy name waits behind names that time out.
#[test]
fn silent_names_do_not_delay_healthy_names() {
    let mut simulation = Simulation::new(1, ["healthy".to_owned()]);
    simulation.nodes[0].is_silent = |host| host != "healthy";
    simulation.run_s(1);
    simulation.nodes[0].names.extend((0..900).map(|n| ("x".to_owned(), format!("dead{n}"))));
    simulation.run_s(120);
    let lookups = simulation.nodes[0].lookups.iter().filter(|(host, _)| host == "healthy");
    let times: Vec<Instant> = lookups.map(|(_, at)| *at).collect();
    assert!(times.len() > 40 && times.windows(2).all(|pair| pair[1] - pair[0] <= TTL + 2 * TICK));
}

/// Fails if several healthy nodes resolve a name, if no node takes over, or if the name is not handed back.
#[test]
fn next_node_takes_over_and_hands_back() {
    let mut simulation = Simulation::with_one_name(3);
    assert_eq!(simulation.run_s(30), [1]);
    simulation.nodes[0].is_silent = |_| true;
    assert_eq!(simulation.run_s(15), [1, 2]);
    assert_eq!(simulation.run_s(60), [1, 2]);
    assert!((0..3).all(|index| simulation.stale_reasons(index).is_empty()));
    simulation.nodes[0].is_silent = |_| false;
    simulation.run_s(10);
    assert_eq!(simulation.run_s(30), [1]);
}

/// Fails if a node that cannot commit keeps its names, or hides that its own addresses are not updated.
#[test]
fn node_that_cannot_commit_gives_up_its_names() {
    let mut simulation = Simulation::with_one_name(2);
    simulation.run_s(10);
    simulation.nodes[0].commit_error = Some("no quorum".to_owned());
    assert_eq!(simulation.run_s(5), [2]);
    simulation.run_s(30);
    assert_eq!(simulation.stale_reasons(0), ["no quorum"]);
    assert!(simulation.stale_reasons(1).is_empty());
}

/// Fails if a takeover needs a reported failure, which a node that has missed the name cannot give.
#[test]
fn name_unknown_to_the_first_node_is_resolved() {
    let mut simulation = Simulation::with_one_name(2);
    simulation.nodes[0].names.clear();
    assert_eq!(simulation.run_s(5), [2]);
}

/// Fails if a name is stale during the grace period, is not stale on every node afterwards, or stays stale
/// once it resolves.
#[test]
fn name_that_no_node_resolves_is_stale() {
    let mut simulation = Simulation::with_one_name(2);
    simulation.nodes.iter_mut().for_each(|node| node.is_silent = |_| true);
    simulation.run_s(15);
    assert!((0..2).all(|index| simulation.stale_reasons(index).is_empty()));
    simulation.run_s(10);
    assert!((0..2).all(|index| simulation.stale_reasons(index) == ["timed out"]));
    simulation.nodes[1].is_silent = |_| false;
    simulation.run_s(10);
    assert!((0..2).all(|index| simulation.stale_reasons(index).is_empty()));
}

/// Fails if a node claims a name while its lookups have stalled.
#[test]
fn overdue_name_is_not_reported_as_fresh() {
    let mut simulation = Simulation::with_one_name(1);
    simulation.run_s(1);
    let schedule = &simulation.nodes[0].schedule;
    assert!(!schedule.report(simulation.now).fresh.is_empty());
    assert!(schedule.report(simulation.now + TTL + OVERDUE_TOLERANCE).fresh.is_empty());
}
