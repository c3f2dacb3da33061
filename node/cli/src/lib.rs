//! The `tidegate` command line. Data goes to stdout, and everything else to stderr.
//!
//! The entry point is [`main`]. It parses the arguments into a [`Cli`], runs the command, and prints the
//! result. Most commands query the daemon through its control socket. The caller supplies the commands that
//! run daemon code in [`DaemonEntryPoints`].
//!
//! Most commands are implemented in a file that is named after the command. The directories are:
//!
//! | Directory | Contents |
//! |---|---|
//! | `args` | The clap definitions of all commands; their doc comments are the help text |
//! | `output` | Tables, JSON and value formatting, shared by all commands |
//! | `capture` | `session capture`: merges the packets of all nodes into one pcapng file |
//! | `drill` | `drill`: runs failover tests and renders their reports |
//! | `import` | `policy import`: reads files, the active ruleset and nftables scripts |
//! | `import_peers` | `gateway import`: converts a WireGuard server's configuration to policy tables |
//! | `lists` | `list`: reads entries from the command line and from published list files |
//! | `namespace` | `namespace`: creates service namespaces, and runs their programs on the active node |
//! | `probe` | `probe`: runs the test traffic client or server and prints its reports |
//! | `status` | `status`, `port list` and the drop counters |
//! | `top` | `top`: the live view of nodes, sessions and events |
//! | `tunnel` | `tunnel`: the VPN client, with its routes and DNS settings |
#![forbid(unsafe_code)]
// Clippy forbids reading the clock, because the crates without I/O take the time as an argument. This crate
// is part of the I/O layer, which may read it.
#![allow(clippy::disallowed_methods)]
// `print!` and `println!` would bypass the escaping in `output`.
#![deny(clippy::print_stdout)]

// This module comes first, because its macros apply only to the modules that are declared after it.
#[macro_use]
mod output;

mod add_peer;
mod apply;
mod args;
mod blocks;
mod candidate;
mod capture;
mod chart;
mod cluster;
mod cluster_status;
pub mod drill;
mod drops;
mod events;
mod explain;
mod explain_expect;
mod explain_host;
mod gateway;
mod groups;
mod hash_password;
mod help;
mod impact;
mod import;
mod import_peers;
mod lists;
mod make_key;
mod man;
mod missed_change;
mod namespace;
mod node_check;
mod occupancy;
mod peer_address;
mod peer_change;
mod peer_endpoint;
mod policy;
mod policy_backup;
mod policy_edit;
mod policy_peers;
mod policy_request;
mod policy_restore;
mod probe;
mod prompt;
mod reissue;
mod release;
mod remove_peer;
mod schema;
mod session;
mod session_list;
mod signals;
#[cfg(test)]
mod snapshots;
mod status;
mod stream;
mod support_bundle;
mod sync;
mod top;
mod tunnel;
mod vendor_hints;
mod watch;

pub use args::blocks::BlockArgs;
pub use args::capture::CaptureArgs;
pub use args::cluster::{ClusterCommand, MemberRole, TokenCommand};
pub use args::drill::{DrillCommand, ReportFormat};
pub use args::drops::DropsArgs;
pub use args::gateway::{AddPeerArgs, GatewayCommand, ImportPeersArgs, RemovePeerArgs};
pub use args::group::{GroupCommand, NodeCommand};
pub use args::lists::*;
pub use args::namespace::{NamespaceAction, NamespaceArgs};
pub use args::policy::{ImportVendor, PolicyCommand};
pub use args::probe::{ProbeClientArgs, ProbeCommand, ReportAddress};
pub use args::schema::SchemaSubject;
pub use args::status::{Requirement, StatusArgs};
pub use args::top::{TopArgs, TopOrder};
pub use args::tunnel::{TunnelCommand, TunnelConnectArgs};
pub use args::{Cli, Command, FlowEndpoint, OutputFormat, PortCommand, SessionCommand, SyncCommand};

use clap::{CommandFactory, FromArgMatches};
use std::path::Path;
use std::process::ExitCode;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::markup::escape_line;
use tidegate_api::{EventQuery, ExplainQuery, SessionQuery, Version};
use tidegate_policy::peer_records::PeerMode;

/// Entry points for the commands that the daemon crate implements, since this crate does not depend on it.
pub struct DaemonEntryPoints {
    /// Implements `run`, given the path of the node configuration.
    pub run_daemon: fn(&Path) -> Result<(), CommandFailure>,
    /// Predicts what `run` would do with a valid node configuration, for `node check`.
    pub predict_startup: fn(&tidegate_config::Config) -> tidegate_config::startup::StartupPrediction,
    /// Implements `hold-parent`, which the daemon spawns during a drill. The child process stops the daemon
    /// with SIGSTOP, and resumes it after the given number of milliseconds.
    pub pause_parent: fn(u64) -> Result<(), CommandFailure>,
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main(daemon: &DaemonEntryPoints) -> ExitCode {
    let cli = match parse_arguments() {
        Ok(cli) => cli,
        Err(mut e) => {
            help::suggest_nested_commands(&Cli::command(), &mut e);
            let arguments: Vec<String> =
                std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect();
            if e.use_stderr() && arguments.iter().any(|argument| escape_line(argument) != **argument) {
                // clap quotes arguments without escaping them.
                eprint!("{}", e.render());
            } else {
                // Help and version output are not errors and go to stdout. A failure to print does not change
                // the exit code.
                let _ = e.print();
            }
            if let Some(help) = vendor_hints::hint_for_error(&e, &arguments) {
                eprintln!("\n  help: {help}");
            }
            return if e.use_stderr() { Exit::Usage.into() } else { Exit::Ok.into() };
        }
    };
    match dispatch_command(cli, daemon) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if !failure.message.is_empty() {
                eprintln!("tidegate: {}", failure.message.trim_end());
            }
            failure.exit_code.into()
        }
    }
}

/// Parses the command line like `Cli::try_parse`, but with the commands grouped in the top-level help.
fn parse_arguments() -> Result<Cli, clap::Error> {
    let matches: clap::ArgMatches = help::with_grouped_help(Cli::command()).try_get_matches()?;
    Cli::from_arg_matches(&matches)
}

fn dispatch_command(cli: Cli, daemon: &DaemonEntryPoints) -> CommandResult {
    let Cli { control, output, yes, command } = cli;
    match command {
        Command::Run { config } => (daemon.run_daemon)(&config).map(|()| Exit::Ok),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "tidegate", &mut script);
            output::print_verbatim(&String::from_utf8_lossy(&script))?;
            Ok(Exit::Ok)
        }
        Command::ManPages { directory } => man::write_pages(Cli::command(), &directory).map(|()| Exit::Ok),
        Command::Schema { subject } => schema::run(subject),
        Command::Version => {
            let version = Version::current();
            output::print_as_json_or_text(output, &version, |version| {
                format!("tidegate {}\n", version.version)
            })?;
            Ok(Exit::Ok)
        }
        Command::Policy(PolicyCommand::Check { file }) => policy::run_check(&file, output),
        Command::Policy(PolicyCommand::Import {
            from,
            context,
            zones,
            addresses,
            without_inspection: permit_without_inspection,
            address_lists: use_address_lists,
            time_zone,
            harmless,
            verbose,
            files,
        }) => {
            let file_name = files.first().map(|file| file.display().to_string()).unwrap_or_default();
            let options = tidegate_import::ImportOptions {
                logical_system_or_vdom: context.as_deref(),
                permit_without_inspection,
                use_address_lists,
                time_zone: time_zone.as_deref(),
                harmless_statements: &harmless,
                file_name: &file_name,
                interfaces_by_zone: &zones,
                addresses_by_interface: &addresses,
                extra_file_texts: &[],
            };
            import::run(from, options, &files, verbose, output)
        }
        Command::Gateway(GatewayCommand::HashPassword) => hash_password::run(output),
        Command::Gateway(GatewayCommand::MakeKey { file }) => make_key::run(&file, output),
        Command::HoldParent { ms } => (daemon.pause_parent)(ms).map(|()| Exit::Ok),
        Command::Cluster(ClusterCommand::Reissue { config }) => reissue::run(&config, output),
        Command::Node(NodeCommand::Check { config }) => {
            node_check::run(&config, daemon.predict_startup, output)
        }
        Command::Tunnel(command) => tunnel::run(command, output),
        Command::Port(PortCommand::Release { interfaces, keep_rules }) => {
            release::run(&control, interfaces, keep_rules, output)
        }
        command => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|e| CommandFailure::error(format!("cannot start the async runtime: {e}")))?;
            runtime.block_on(dispatch_async(command, ControlClient::new(control), output, yes))
        }
    }
}

async fn dispatch_async(
    command: Command,
    client: ControlClient,
    output: OutputFormat,
    yes: bool,
) -> CommandResult {
    match command {
        Command::Status(arguments) => status::run_status(&client, output, &arguments).await,
        Command::Namespace(arguments) => namespace::run(&client, output, arguments).await,
        Command::SupportBundle { file, config } => support_bundle::run(&client, output, file, config).await,
        Command::Top(arguments) => top::run(&client, output, *arguments).await,
        Command::Events { follow, since } => {
            let query = EventQuery { since };
            match follow {
                true => events::run_follow(&client, output, &query).await,
                false => events::run_list(&client, output, &query).await,
            }
        }
        Command::Port(PortCommand::List) => status::run_port_list(&client, output).await,
        Command::Explain {
            protocol,
            source: Some(source),
            destination: Some(destination),
            interface,
            at,
            test,
        } => {
            let query = ExplainQuery {
                protocol,
                source: source.address,
                source_port: source.port,
                destination: destination.address,
                destination_port: destination.port,
                ingress_interface: interface,
                policy_active_at: at,
            };
            explain::run(&client, output, &query, &test).await
        }
        Command::Explain { protocol: address, .. } => explain_host::run(&client, output, &address).await,
        Command::Drops(arguments) => drops::run(&client, output, *arguments).await,
        Command::Session(command) => match *command {
            SessionCommand::List { filter, limit, sort, local } => {
                session_list::run(
                    &client,
                    output,
                    SessionQuery { limit, sort, local_table_only: local, ..filter },
                )
                .await
            }
            SessionCommand::Watch { filter, local } => {
                watch::run(&client, output, SessionQuery { local_table_only: local, ..filter }).await
            }
            SessionCommand::Capture(arguments) => capture::run(&client, output, yes, *arguments).await,
            SessionCommand::Show { id, local } => session::run_show(&client, output, &id, local).await,
            SessionCommand::Summary { filter, local } => {
                session::run_summary(&client, output, SessionQuery { local_table_only: local, ..filter })
                    .await
            }
            SessionCommand::Clear { filter, all } => {
                session::run_clear(&client, output, filter, all, yes).await
            }
            SessionCommand::Verify => sync::run_verify(&client, output).await,
        },
        Command::Sync(SyncCommand::Status) => sync::run_status(&client, output).await,
        Command::Sync(SyncCommand::Resync { peer }) => sync::run_resync(&client, output, peer).await,
        Command::Cluster(command) => cluster::run(&client, output, yes, command).await,
        Command::Gateway(GatewayCommand::Sessions) => gateway::run_sessions(&client, output).await,
        Command::Gateway(GatewayCommand::Show) => gateway::run_show(&client, output).await,
        Command::Gateway(GatewayCommand::Clear(arguments)) => {
            gateway::run_clear(&client, output, arguments.into(), yes).await
        }
        Command::Gateway(GatewayCommand::AddPeer(arguments)) => {
            add_peer::run(&client, output, arguments, yes).await
        }
        Command::Gateway(GatewayCommand::RemovePeer(arguments)) => {
            remove_peer::run(&client, output, arguments, yes).await
        }
        Command::Gateway(GatewayCommand::Import(arguments)) => {
            import_peers::run(&client, output, arguments, yes).await
        }
        Command::List(command) => lists::run_address_list_command(&client, output, yes, command).await,
        Command::Block(arguments) => blocks::run_block(&client, output, yes, arguments).await,
        Command::Unblock { which, why, if_needed } => {
            blocks::run_unblock(&client, output, which, why, if_needed).await
        }
        Command::Group(command) => groups::run_group_command(&client, output, command).await,
        Command::Node(command) => groups::run_node_command(&client, output, yes, command).await,
        Command::Drill(command) => drill::run(&client, output, yes, command).await,
        Command::Probe(command) => probe::run(output, command).await,
        Command::Policy(command) => dispatch_policy(command, &client, output, yes).await,
        Command::Run { .. }
        | Command::Completions { .. }
        | Command::ManPages { .. }
        | Command::Schema { .. }
        | Command::Version
        | Command::HoldParent { .. }
        | Command::Gateway(GatewayCommand::HashPassword | GatewayCommand::MakeKey { .. })
        | Command::Tunnel(_)
        | Command::Port(PortCommand::Release { .. }) => {
            unreachable!("handled without a daemon")
        }
    }
}

async fn dispatch_policy(
    command: PolicyCommand,
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
) -> CommandResult {
    match command {
        PolicyCommand::Apply {
            file,
            dry_run,
            watch: watch_duration,
            confirm_within,
            base: base_revision,
            keep_peers,
            remove_peers,
            comment,
        } => {
            let apply_args = apply::ApplyArgs {
                file: &file,
                dry_run,
                watch_duration,
                confirm_within,
                base_revision,
                keep_peers,
                peer_mode: if remove_peers { PeerMode::RemovePeers } else { PeerMode::File },
                comment,
                yes,
            };
            apply::run_apply(client, output, apply_args).await
        }
        PolicyCommand::Confirm { revision } => apply::run_confirm(client, output, revision).await,
        PolicyCommand::Rollback { revision, confirm_within, base } => {
            apply::run_rollback(client, output, revision, confirm_within, base, yes).await
        }
        PolicyCommand::Edit { confirm_within, comment } => {
            policy_edit::run(client, output, confirm_within, comment, yes).await
        }
        PolicyCommand::History => apply::run_history(client, output).await,
        PolicyCommand::Show { unused: Some(since), .. } => {
            policy::run_show_unused_rules(client, output, since).await
        }
        PolicyCommand::Show { revision, effective, unused: None } => {
            policy::run_show(client, output, revision, effective).await
        }
        PolicyCommand::Diff { first, second, exit_code, keep_peers } => {
            policy::run_diff(client, output, &first, second, exit_code, keep_peers).await
        }
        PolicyCommand::Export { revision, no_header } => {
            policy::run_export(client, output, revision, no_header).await
        }
        PolicyCommand::Backup { file } => policy_backup::run_backup(client, output, &file).await,
        PolicyCommand::Restore { file } => policy_restore::run_restore(client, output, &file, yes).await,
        PolicyCommand::Reload { confirm_within } => {
            policy::run_reload(client, output, confirm_within, yes).await
        }
        PolicyCommand::Check { .. } | PolicyCommand::Import { .. } => {
            unreachable!("handled without a daemon")
        }
    }
}
