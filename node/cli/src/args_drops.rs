//! `drops`: the command line.

use clap::Args;
use tidegate_api::SessionQuery;

/// `drops`.
#[derive(Args, Debug)]
pub struct DropsArgs {
    /// Leave out reasons that no packet was dropped for.
    #[arg(long, conflicts_with = "follow")]
    pub nonzero: bool,
    /// Tell of dropped flows of all nodes as they happen, with reason and rule, until Ctrl-C. Takes the filters.
    #[arg(short, long)]
    pub follow: bool,
    /// With --follow: only the drops of the node that is asked.
    #[arg(long, requires = "follow", conflicts_with_all = ["node", "owner"])]
    pub local: bool,
    /// Which flows.
    #[command(flatten)]
    pub filter: SessionQuery,
}
