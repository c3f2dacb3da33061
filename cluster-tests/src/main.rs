//! `tidegate-lab`: builds labs of network namespaces around Tidegate nodes, for interactive use, tests and
//! benchmarks.
#![forbid(unsafe_code)]

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use tidegate_lab::bench;
use tidegate_lab::lab::link::{self, LinkChange, LinkRequest};
use tidegate_lab::lab::{self, Forwarder, GatewayMode, Lab, LabSpec, Routing};
use tidegate_lab::simulate::{self, SimKind};
use tidegate_lab::sys::{StallMonitor, StopFlag, read_file};
use tidegate_lab::{LabError, chaos, demo, drills};

/// Builds test labs: a client, a server and Tidegate nodes between them, in local network namespaces.
#[derive(Debug, Parser)]
#[command(name = "tidegate-lab", version, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    verb: LabCommand,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Create a lab, leave it running, and print one JSON object that describes it.
    ///
    /// Any program started with `ip netns exec <client.netns>` reaches the server through the first node.
    /// `metrics` is a URL inside each node's namespace; `control` is a path that works everywhere.
    Up(UpArgs),
    /// Remove a lab: stop its daemons, and delete its namespaces and files. Succeeds if there is no such lab.
    Down {
        /// The lab's name.
        #[arg(long, default_value = "lab")]
        name: String,
    },
    /// Route the lab's client and server through other nodes.
    ///
    /// `--via node2` routes both directions through one node. `--via node1,node2` routes requests through the
    /// first node and replies through the second. With `--routing ecmp`, the client and the server spread their
    /// flows over all named nodes. With `--routing virtual`, `--via virtual` restores the virtual gateways.
    Route {
        /// The lab's name.
        #[arg(long, default_value = "lab")]
        name: String,
        /// Nodes by name or number.
        #[arg(long, value_name = "NODE[,NODE]", required = true, value_delimiter = ',')]
        via: Vec<String>,
    },
    /// Impair the sync link between two members with a user-space relay, and print all paths as JSON.
    ///
    /// Impairments accumulate until `--heal`. Without options, the command only prints the paths.
    Link(LinkArgs),
    /// Relay and impair the frames of a lab's sync network (started by `link`).
    #[command(hide = true)]
    Relay {
        /// The lab's name.
        #[arg(long)]
        name: String,
    },
    /// Wait for the end of standard input, and print the longest machine stall until then, in milliseconds.
    #[command(hide = true)]
    LongestStall,
    /// Print the state and the kernel stack of the threads of all labs.
    #[command(hide = true)]
    Stacks,
    /// Print the names of the labs that are up.
    List,
    /// Run the benchmarks against their baselines, write target/bench/report.json, and print a table.
    Bench {
        /// Check within seconds that the benchmarks work. Writes target/bench/quick.json and checks no targets.
        #[arg(long)]
        quick: bool,
        /// Run only this benchmark, or with `readme` those of the README's table. May be repeated.
        #[arg(long, value_name = "NAME", value_parser = clap::builder::PossibleValuesParser::new(bench::selections()))]
        only: Vec<String>,
    },
    /// Print the instruction counts of `make bench-instructions` as JSON, in its emulated machine.
    #[command(hide = true)]
    CountInstructions(bench::instructions::Selection),
    /// Run every drill in a new lab with traffic, and write target/drill/summary.json.
    ///
    /// Exits with 0 only if every drill passes or, with --controls, if every drill fails.
    Drill {
        /// Run only this drill. May be repeated.
        #[arg(long, value_name = "NAME")]
        only: Vec<String>,
        /// Make each drill fail, by blocking traffic to the client for longer than the drill allows.
        #[arg(long)]
        controls: bool,
        /// Use three nodes between two BGP routers. The drills that isolate a node must then fail.
        #[arg(long, conflicts_with = "controls")]
        ecmp: bool,
    },
    /// Run a chaos test in a new lab with traffic: inject seeded faults, and check recovery after each.
    ///
    /// Prints the seed, then one line per round. Evidence from a failed round is saved under target/chaos.
    /// Exits with 0 only if no round failed.
    Chaos(ChaosArgs),
    /// Demonstrate the main features with real traffic, in under a minute. Exits with 0 only if all checks pass.
    Demo,
    /// Simulate clusters with virtual networks, clocks and disks. Each seed gives a different run.
    ///
    /// Simulates agreement on members and policies, session replication (`--sessions`), or the election of
    /// active nodes (`--groups`).
    /// Prints coverage counters. Exits with 1 if coverage is too low, or if a run violates an invariant. In that
    /// case it prints the command that reproduces the run.
    Sim(SimArgs),
}

#[derive(Debug, clap::Args)]
struct ChaosArgs {
    /// Seed of the fault schedule [default: random].
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// How long to keep starting new rounds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    minutes: u64,
    /// The round to start with.
    #[arg(long, value_name = "ROUND", default_value_t = 1)]
    first: usize,
    /// Start each round with the server's packets passing through the standby
    #[arg(long)]
    asymmetric: bool,
    /// Give the group `balance`, with the client on one node and the server on the other
    #[arg(long, conflicts_with_all = ["asymmetric", "soak", "ecmp"])]
    balance: bool,
    /// Give the group `virtual_mac`, and the hosts static entries for their gateways
    #[arg(long, conflicts_with_all = ["asymmetric", "balance", "soak", "ecmp"])]
    virtual_mac: bool,
    /// Use both hooks, report memory and file descriptors, and give the pair two uplinks, WireGuard and more
    #[arg(long, conflicts_with = "asymmetric")]
    soak: bool,
    /// Use three nodes between two BGP routers, with the manual's recipe for this routing daemon
    #[arg(long, value_name = "DAEMON", conflicts_with = "asymmetric")]
    ecmp: Option<tidegate_lab::ecmp::Suite>,
}

#[derive(Debug, clap::Args)]
struct LinkArgs {
    /// The lab's name.
    #[arg(long, default_value = "lab")]
    name: String,
    /// Two members, by name or number.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    between: Vec<String>,
    /// Added delay per frame and direction, in milliseconds.
    #[arg(long, value_name = "MS")]
    delay: Option<f64>,
    /// Percentage of frames to drop in each direction.
    #[arg(long, value_name = "PCT")]
    loss: Option<f64>,
    /// Percentage of frames to duplicate.
    #[arg(long, value_name = "PCT")]
    duplicate: Option<f64>,
    /// Percentage of frames with a flipped bit that the UDP checksum does not reveal.
    #[arg(long, value_name = "PCT")]
    corrupt: Option<f64>,
    /// Percentage of frames to reorder.
    #[arg(long, value_name = "PCT")]
    reorder: Option<f64>,
    /// Drop all frames, in both directions or in one.
    #[arg(long, value_name = "A-to-B", num_args = 0..=1)]
    cut: Option<Option<String>>,
    /// Remove all impairments between the two members, or on all links.
    #[arg(long, conflicts_with_all = ["delay", "loss", "duplicate", "corrupt", "reorder", "cut"])]
    heal: bool,
    /// Seed for the relay's random decisions from now on.
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
}

#[derive(Debug, clap::Args)]
struct SimArgs {
    /// Number of seeds.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    first: u64,
    /// Run only this seed. With --sessions, also print its trace.
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Simulate engines, packets and session replication instead of agreement on policies.
    #[arg(long)]
    sessions: bool,
    /// Simulate the election of active nodes during partitions.
    #[arg(long, conflicts_with = "sessions")]
    groups: bool,
    /// Simulate floods on sixteen nodes with ten million sessions, and print how soon aggressive ageing starts.
    #[arg(long, conflicts_with_all = ["seeds", "first", "seed", "sessions", "groups"])]
    ageing: bool,
}

#[derive(Debug, clap::Args)]
struct UpArgs {
    /// The lab's name. Labs with different names can run at the same time.
    #[arg(long, default_value = "lab")]
    name: String,
    /// Number of nodes between the client and the server, 1 to 4. Several nodes form a cluster.
    #[arg(long, default_value_t = 1)]
    nodes: u32,
    /// Add a witness, which only votes.
    #[arg(long)]
    witness: bool,
    /// How the client and the server use the nodes: only the first node; the first for requests and the second
    /// for replies; all nodes, by flow hash; or the active node, through virtual gateway addresses [default:
    /// virtual for a cluster of two or more nodes whose policy has a redundancy group, as the default policy
    /// does; otherwise single].
    #[arg(long, value_enum)]
    routing: Option<RoutingArg>,
    /// Do not form a cluster, so that you can try `tidegate cluster init` and `join` yourself.
    #[arg(long)]
    unclustered: bool,
    /// Policy file to use instead of the default, which permits all client-to-server traffic except port 9.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Number of receive and transmit queues per interface.
    #[arg(long, default_value_t = 1)]
    queues: u32,
    /// Number of worker threads per node [default: one per queue].
    #[arg(long)]
    workers: Option<u32>,
    /// Capacity of each node's session table.
    #[arg(long, default_value_t = 262_144)]
    capacity: u32,
    /// Forward with the daemons or, for comparison, with the kernel in each node's namespace.
    #[arg(long, value_enum, default_value_t = ForwarderArg::Tidegate)]
    forwarder: ForwarderArg,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum ForwarderArg {
    Tidegate,
    Kernel,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum RoutingArg {
    Single,
    Asymmetric,
    Ecmp,
    Virtual,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.verb {
        LabCommand::Up(up) => up.run(),
        LabCommand::Down { name } => down(&name),
        LabCommand::Route { name, via } => route(&name, &via),
        LabCommand::Link(link) => link.run(),
        LabCommand::Relay { name } => StopFlag::on_signals().and_then(|stop| link::run_relay(&name, &stop)),
        LabCommand::Bench { quick, only } => {
            StopFlag::on_signals().and_then(|stop| bench::run(quick, &only, &stop))
        }
        LabCommand::CountInstructions(selection) => StopFlag::on_signals()
            .and_then(|stop| bench::instructions::run(&selection, &stop))
            .and_then(|counts| print_line(&serde_json::json!(counts).to_string())),
        LabCommand::Drill { only, controls: negative_controls, ecmp } => StopFlag::on_signals()
            .and_then(|stop| drills::run_all(&drills::DrillOptions { only, negative_controls, ecmp }, &stop)),
        LabCommand::Chaos(args) => args.run(),
        LabCommand::Demo => StopFlag::on_signals().and_then(|stop| demo::run(&stop)),
        LabCommand::Sim(SimArgs { seeds: seed_count, first: first_seed, seed, sessions, groups, ageing }) => {
            let kind = match (sessions, groups) {
                (true, _) => SimKind::Sessions,
                (_, true) => SimKind::Groups,
                _ => SimKind::Members,
            };
            let passed = match seed {
                _ if ageing => tidegate_sim::ageing::run(),
                Some(seed) => simulate::replay(seed, kind),
                None => simulate::run_seeds(simulate::SimOptions { first_seed, seed_count, kind }),
            };
            return if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
        LabCommand::LongestStall => {
            let monitor = StallMonitor::start();
            drop(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
            print_line(&monitor.longest().as_millis().to_string())
        }
        LabCommand::Stacks => print_line(&tidegate_lab::sys::describe_kernel_stacks()),
        LabCommand::List => lab::list().iter().try_for_each(|name| print_line(name)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tidegate-lab: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

impl UpArgs {
    fn run(self) -> Result<(), LabError> {
        let spec = self.spec()?;
        let stop = StopFlag::on_signals()?;
        let name = spec.name.clone();
        let lab = Lab::up(spec, &stop, |step| eprintln!("lab {name}: {step}"))?;
        let description = serde_json::to_string(&lab.describe())
            .map_err(|error| LabError::CheckFailed(format!("describe the lab: {error}")))?;
        // Up to this point, Ctrl-C removes the lab. Afterwards the user must remove it.
        stop.check()?;
        print_line(&description)?;
        lab.detach();
        Ok(())
    }

    fn spec(&self) -> Result<LabSpec, LabError> {
        let policy = self.policy.as_deref().map(read_file).transpose()?;
        let (queues, workers, capacity) = (self.queues, self.workers, self.capacity);
        let forwarder = match self.forwarder {
            ForwarderArg::Tidegate => Forwarder::Tidegate,
            ForwarderArg::Kernel => Forwarder::Kernel,
        };
        // Virtual routing needs a Tidegate cluster. Unclustered nodes would all claim the virtual addresses,
        // and the kernel would claim none.
        let can_fail_over = self.nodes > 1 && !self.unclustered && forwarder == Forwarder::Tidegate;
        let routing = match self.routing {
            Some(RoutingArg::Single) => Routing::Single,
            Some(RoutingArg::Asymmetric) => Routing::Asymmetric,
            Some(RoutingArg::Ecmp) => Routing::Ecmp,
            Some(RoutingArg::Virtual) => Routing::Virtual,
            None if can_fail_over && policy.as_deref().is_none_or(lab::has_groups) => Routing::Virtual,
            None => Routing::Single,
        };
        let (nodes, witness, clustered) = (self.nodes, self.witness, !self.unclustered);
        let spec = LabSpec::new(&self.name);
        Ok(LabSpec {
            nodes,
            witness,
            clustered,
            policy,
            queues,
            workers,
            capacity,
            allow_drills: true,
            routing,
            forwarder,
            ..spec
        })
    }
}

impl ChaosArgs {
    fn run(self) -> Result<(), LabError> {
        let options = chaos::ChaosOptions {
            lab_name: format!("chaos-{}", std::process::id()),
            seed: self.seed.unwrap_or(std::process::id().into()),
            first_round: self.first,
            is_asymmetric: self.asymmetric,
            gateway_mode: match (self.balance, self.virtual_mac) {
                (true, _) => GatewayMode::Balance,
                (_, true) => GatewayMode::VirtualMac,
                _ => GatewayMode::ActiveNodeMac,
            },
            is_soak: self.soak,
            ecmp: self.ecmp,
            duration: Duration::from_secs(60 * self.minutes),
        };
        chaos::run(&options, &StopFlag::on_signals()?)
    }
}

impl LinkArgs {
    fn run(self) -> Result<(), LabError> {
        let change = LinkChange {
            delay_ms: self.delay,
            loss_pct: self.loss,
            duplicate_pct: self.duplicate,
            corrupt_pct: self.corrupt,
            reorder_pct: self.reorder,
            cut: None,
        };
        let (between, cut, heal, seed) = (self.between, self.cut, self.heal, self.seed);
        let report = link::change_link(&self.name, &LinkRequest { between, change, cut, heal, seed })?;
        let text = serde_json::to_string(&report)
            .map_err(|error| LabError::CheckFailed(format!("describe the link: {error}")))?;
        print_line(&text)
    }
}

/// Prints a line to standard output. Returns an error instead of panicking if the write fails.
fn print_line(text: &str) -> Result<(), LabError> {
    let written = writeln!(std::io::stdout(), "{text}");
    written.map_err(|source| LabError::system("write to the standard output", source))
}

fn route(name: &str, via: &[String]) -> Result<(), LabError> {
    let route = lab::reroute(name, via)?;
    let hop_name = |hop: &u32| match *hop {
        lab::VIRTUAL_HOP => "the virtual addresses".to_owned(),
        node => format!("node{node}"),
    };
    let nodes = |list: &[u32]| list.iter().map(hop_name).collect::<Vec<_>>().join(" and ");
    eprintln!(
        "lab {name}: out through {}, back through {}",
        nodes(&route.client_next_hops),
        nodes(&route.server_next_hops)
    );
    Ok(())
}

fn down(name: &str) -> Result<(), LabError> {
    let removed = lab::down(name)?;
    match removed.is_empty() {
        true => eprintln!("lab {name}: nothing to remove"),
        false => removed.iter().for_each(|item| eprintln!("lab {name}: removed {item}")),
    }
    Ok(())
}
