//! Command-line arguments of `drill`.

use clap::{Args, Subcommand};

/// Subcommands of `drill`.
#[derive(Subcommand, Debug)]
pub enum DrillCommand {
    /// List the drills, and whether each can run on this cluster now.
    #[command(after_help = "Examples:\n  tidegate drill list\n  tidegate drill list -o json")]
    List,
    /// Inject a failure and check how the cluster handles it.
    ///
    /// Shows the plan first, then injects the failure, measures its effect and reports whether the drill
    /// passed. The cluster must be healthy.
    ///
    /// The drill is coordinated by a member that the failure does not affect, and that member stores the
    /// report. The drill therefore continues even if this command is killed. Ctrl-C aborts the drill and
    /// waits for the cluster to recover.
    ///
    /// Exits with code 5 if the drill failed. Exits with code 1 if the drill was aborted or inconclusive.
    /// Exits with code 4 if it cannot run on this cluster now.
    #[command(after_help = "\
Examples:
  tidegate drill run switchover
  tidegate drill run kill-active --probe 192.0.2.10:9478
  tidegate drill run sync-cut --node fw-2 --yes -o json")]
    Run {
        /// Drill name, as shown by `drill list`.
        name: String,
        /// Node to inject the failure on (default: chosen by the drill).
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Address at which a running `tidegate probe client` serves its report. The drill then also checks
        /// for gaps in the probe's traffic.
        #[arg(long, value_name = "ADDRESS:PORT")]
        probe: Option<String>,
    },
    /// List the latest drill reports from all members, or show one report.
    #[command(after_help = "\
Examples:
  tidegate drill report
  tidegate drill report kill-active-20260131T030000Z
  tidegate drill report kill-active-20260131T030000Z --html > report.html")]
    Report {
        /// ID of the report to show. If you omit the ID, --html and --markdown print the latest report, and
        /// --junit prints all reports.
        id: Option<String>,
        /// As what.
        #[command(flatten)]
        format: ReportFormat,
    },
}

/// Report formats in addition to those of `--output`.
#[derive(Args, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[group(multiple = false)]
pub struct ReportFormat {
    /// Print a self-contained HTML page with a timeline chart.
    #[arg(long)]
    pub html: bool,
    /// Print Markdown, for example for a ticket.
    #[arg(long)]
    pub markdown: bool,
    /// Print JUnit XML for a CI system.
    #[arg(long)]
    pub junit: bool,
}
