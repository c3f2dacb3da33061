//! The `tidegate` command line. Data goes to stdout, and everything else to stderr.
//!
//! The entry point is [`main`]. It parses the arguments into a [`Cli`], runs the command, and prints the
//! result. Most commands query the daemon through its control socket. The caller supplies the commands that
//! run daemon code in [`DaemonVerbs`].
#![forbid(unsafe_code)]
// Clippy forbids reading the clock, because the crates without I/O take the time as an argument. This crate
// is part of the I/O layer, which may read it.
#![allow(clippy::disallowed_methods)]

mod add_peer;
mod apply;
mod args;
mod args_capture;
mod args_cluster;
mod args_drill;
mod args_drops;
mod args_gateway;
mod args_group;
mod args_lists;
mod args_policy;
mod args_probe;
mod args_top;
mod args_tunnel;
mod ask;
mod candidate;
mod capture;
mod chart;
mod cluster;
pub mod drill;
mod dropped;
mod events;
mod explain;
mod explain_host;
mod follow;
mod gateway;
mod groups;
mod hash_password;
mod help;
mod impact;
mod import;
mod lists;
mod make_key;
mod man;
mod occupancy;
mod output;
mod peer_address;
mod policy;
mod probe;
mod reissue;
mod release;
mod session;
#[cfg(test)]
mod snapshots;
mod status;
mod sync;
mod top;
mod tunnel;
mod vendor;
mod watch;

pub use args::{Cli, FlowEnd, OutputFormat, PortVerb, SessionVerb, SyncVerb, Verb};
pub use args_capture::CaptureArgs;
pub use args_cluster::{ClusterVerb, MemberRole, TokenVerb};
pub use args_drill::{DrillVerb, ReportFormat};
pub use args_drops::DropsArgs;
pub use args_gateway::{AddPeerArgs, GatewayVerb};
pub use args_group::{GroupVerb, NodeVerb};
pub use args_lists::*;
pub use args_policy::{ImportVendor, PolicyVerb};
pub use args_probe::{ProbeClientArgs, ProbeVerb, ReportAt};
pub use args_top::{TopArgs, TopOrder};
pub use args_tunnel::{TunnelConnectArgs, TunnelVerb};

use clap::{CommandFactory, FromArgMatches};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::{EventQuery, ExplainQuery, SessionQuery, Version};

/// Entry points for the commands that the daemon crate implements, since this crate does not depend on it.
pub struct DaemonVerbs {
    /// Implements `run`, given the path of the node configuration.
    pub run: fn(&Path) -> Result<(), VerbFailure>,
    /// Implements `hold-parent`, which the daemon spawns during a drill. The child process stops the daemon
    /// with SIGSTOP, and resumes it after the given number of milliseconds.
    pub hold_parent: fn(u64) -> Result<(), VerbFailure>,
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main(daemon: &DaemonVerbs) -> ExitCode {
    let cli = match parse_arguments() {
        Ok(cli) => cli,
        Err(e) => {
            // Help and version output are not errors and go to stdout. A failure to print does not change the
            // exit code.
            let _ = e.print();
            let arguments: Vec<String> =
                std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
            if let Some(help) = vendor::help(&e, &arguments) {
                let _ = writeln!(std::io::stderr(), "\n  help: {help}");
            }
            return if e.use_stderr() { Exit::Usage.into() } else { Exit::Ok.into() };
        }
    };
    match dispatch(cli, daemon) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if !failure.message.is_empty() {
                // Ignore write errors, so that the exit code is correct even if stderr is closed.
                let _ = writeln!(std::io::stderr(), "tidegate: {}", failure.message.trim_end());
            }
            failure.exit.into()
        }
    }
}

/// Parses the command line like `Cli::try_parse`, but with the commands grouped in the top-level help.
fn parse_arguments() -> Result<Cli, clap::Error> {
    let matches: clap::ArgMatches = help::group_commands(Cli::command()).try_get_matches()?;
    Cli::from_arg_matches(&matches)
}

fn dispatch(cli: Cli, daemon: &DaemonVerbs) -> VerbResult {
    let Cli { control, output, yes, verb } = cli;
    match verb {
        Verb::Run { config } => (daemon.run)(&config).map(|()| Exit::Ok),
        Verb::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "tidegate", &mut script);
            output::print(&String::from_utf8_lossy(&script))?;
            Ok(Exit::Ok)
        }
        Verb::ManPages { directory } => man::write_pages(Cli::command(), &directory).map(|()| Exit::Ok),
        Verb::Version => {
            let version = Version::current();
            output::print_value(output, &version, |version| format!("tidegate {}\n", version.version))?;
            Ok(Exit::Ok)
        }
        Verb::Policy(PolicyVerb::Check { file }) => policy::check(&file, output),
        Verb::Policy(PolicyVerb::Import {
            from,
            context,
            zones,
            addresses,
            without_inspection,
            verbose,
            files,
        }) => {
            let options = tidegate_policy::import::Options {
                context: context.as_deref(),
                without_inspection,
                zones: &zones,
                addresses: &addresses,
                further: &[],
            };
            import::import((from, options), &files, verbose, output)
        }
        Verb::Gateway(GatewayVerb::HashPassword) => hash_password::hash_password(output),
        Verb::Gateway(GatewayVerb::MakeKey { file }) => make_key::make_key(&file, output),
        Verb::HoldParent { ms } => (daemon.hold_parent)(ms).map(|()| Exit::Ok),
        Verb::Cluster(ClusterVerb::Reissue { config }) => reissue::reissue(&config, output),
        Verb::Tunnel(verb) => tunnel::tunnel(verb, output),
        Verb::Port(PortVerb::Release { interfaces }) => release::release(&control, interfaces, output),
        verb => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|e| VerbFailure::error(format!("cannot start the async runtime: {e}")))?;
            runtime.block_on(ask(verb, ControlClient::new(control), output, yes))
        }
    }
}

async fn ask(verb: Verb, client: ControlClient, output: OutputFormat, yes: bool) -> VerbResult {
    match verb {
        Verb::Status => status::status(&client, output).await,
        Verb::Top(arguments) => top::top(&client, output, *arguments).await,
        Verb::Events { follow, since } => {
            let query = EventQuery { since };
            match follow {
                true => events::follow(&client, output, &query).await,
                false => events::list(&client, output, &query).await,
            }
        }
        Verb::Port(PortVerb::List) => status::ports(&client, output).await,
        Verb::Explain { protocol, source: Some(source), destination: Some(destination), interface, at } => {
            let query = ExplainQuery {
                protocol,
                source: source.address,
                source_port: source.port,
                destination: destination.address,
                destination_port: destination.port,
                interface,
                at,
            };
            explain::explain(&client, output, &query).await
        }
        Verb::Explain { protocol: address, .. } => explain_host::explain(&client, output, &address).await,
        Verb::Drops(arguments) => dropped::drops(&client, output, *arguments).await,
        Verb::Session(verb) => match *verb {
            SessionVerb::List { filter, limit, sort, local } => {
                session::list(&client, output, SessionQuery { limit, sort, local, ..filter }).await
            }
            SessionVerb::Watch { filter, local } => {
                watch::watch(&client, output, SessionQuery { local, ..filter }).await
            }
            SessionVerb::Capture(arguments) => capture::capture(&client, output, yes, *arguments).await,
            SessionVerb::Show { id, local } => session::show(&client, output, &id, local).await,
            SessionVerb::Summary { filter, local } => {
                session::summary(&client, output, SessionQuery { local, ..filter }).await
            }
            SessionVerb::Clear { filter, all } => session::clear(&client, output, filter, all, yes).await,
            SessionVerb::Verify => sync::verify(&client, output).await,
        },
        Verb::Sync(SyncVerb::Status) => sync::status(&client, output).await,
        Verb::Sync(SyncVerb::Resync { peer }) => sync::resync(&client, output, peer).await,
        Verb::Cluster(verb) => cluster::ask(&client, output, yes, verb).await,
        Verb::Gateway(GatewayVerb::Sessions) => gateway::sessions(&client, output).await,
        Verb::Gateway(GatewayVerb::Show) => gateway::show(&client, output).await,
        Verb::Gateway(GatewayVerb::Clear(wanted)) => {
            gateway::clear(&client, output, wanted.into(), yes).await
        }
        Verb::Gateway(GatewayVerb::AddPeer(wanted)) => add_peer::add_peer(&client, output, wanted, yes).await,
        Verb::List(verb) => lists::list(&client, output, yes, verb).await,
        Verb::Block(arguments) => lists::block(&client, output, yes, arguments).await,
        Verb::Unblock { which } => lists::unblock(&client, output, which).await,
        Verb::Group(verb) => groups::group(&client, output, verb).await,
        Verb::Node(verb) => groups::node(&client, output, verb).await,
        Verb::Drill(verb) => drill::drill(&client, output, yes, verb).await,
        Verb::Probe(verb) => probe::probe(output, verb).await,
        Verb::Policy(verb) => ask_policy(verb, &client, output, yes).await,
        Verb::Run { .. }
        | Verb::Completions { .. }
        | Verb::ManPages { .. }
        | Verb::Version
        | Verb::HoldParent { .. }
        | Verb::Gateway(GatewayVerb::HashPassword | GatewayVerb::MakeKey { .. })
        | Verb::Tunnel(_)
        | Verb::Port(PortVerb::Release { .. }) => {
            unreachable!("handled without a daemon")
        }
    }
}

async fn ask_policy(verb: PolicyVerb, client: &ControlClient, output: OutputFormat, yes: bool) -> VerbResult {
    match verb {
        PolicyVerb::Apply { file, dry_run, watch, confirm_within, base } => {
            let asked = apply::Apply { file: &file, dry_run, watch, confirm_within, base, yes };
            apply::apply(client, output, asked).await
        }
        PolicyVerb::Confirm { revision } => apply::confirm(client, output, revision).await,
        PolicyVerb::Rollback { revision, confirm_within, base } => {
            apply::rollback(client, output, revision, (confirm_within, base), yes).await
        }
        PolicyVerb::History => apply::history(client, output).await,
        PolicyVerb::Show { unused: Some(since), .. } => policy::unused(client, output, since).await,
        PolicyVerb::Show { revision, effective, unused: None } => {
            policy::show(client, output, revision, effective).await
        }
        PolicyVerb::Diff { first, second } => policy::diff(client, output, &first, second).await,
        PolicyVerb::Export { revision } => policy::export(client, output, revision).await,
        PolicyVerb::Reload { confirm_within } => policy::reload(client, output, confirm_within, yes).await,
        PolicyVerb::Check { .. } | PolicyVerb::Import { .. } => unreachable!("handled without a daemon"),
    }
}
