//! Command-line arguments of `drops`.

use clap::Args;
use tidegate_api::SessionQuery;

/// Arguments of `drops`.
#[derive(Args, Debug)]
pub struct DropsArgs {
    /// Also show the drop reasons whose counter is zero, as JSON output does by default.
    #[arg(long, conflicts_with_all = ["follow", "nonzero"])]
    pub all: bool,
    /// Hide drop reasons whose counter is zero in JSON output too.
    #[arg(long, conflicts_with = "follow")]
    pub nonzero: bool,
    /// Print flows as they are dropped on any node, with the reason and the rule, until Ctrl-C. Use the
    /// filter options to select flows.
    #[arg(short, long)]
    pub follow: bool,
    /// With --follow, show only the drops on this node.
    #[arg(long, requires = "follow", conflicts_with_all = ["node", "owner"])]
    pub local: bool,
    /// Which flows.
    #[command(flatten)]
    pub filter: SessionQuery,
}
