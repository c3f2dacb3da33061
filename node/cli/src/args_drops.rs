//! `drops`: the command line.

use clap::Args;
use tidegate_api::SessionQuery;

/// `drops`.
#[derive(Args, Debug)]
pub struct DropsArgs {
    /// Hide drop reasons whose counter is zero.
    #[arg(long, conflicts_with = "follow")]
    pub nonzero: bool,
    /// Print dropped flows from all nodes live, with reason and rule, until Ctrl-C. Accepts the filters.
    #[arg(short, long)]
    pub follow: bool,
    /// With --follow, show only the drops on this node.
    #[arg(long, requires = "follow", conflicts_with_all = ["node", "owner"])]
    pub local: bool,
    /// Which flows.
    #[command(flatten)]
    pub filter: SessionQuery,
}
