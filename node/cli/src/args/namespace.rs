//! Command-line arguments of `namespace`.

use clap::{Args, ValueEnum};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct NamespaceArgs {
    /// What to do.
    pub action: NamespaceAction,
    /// Directory with namespace.toml. Its name is the name of the service.
    pub directory: PathBuf,
    /// Name for `ip netns`, instead of tidegate-NAME.
    #[arg(long)]
    pub netns: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum NamespaceAction {
    /// Check the file, the program and what its `check` needs, and change nothing.
    Check,
    /// Create the namespace with its links, routes and filter.
    Create,
    /// Wait until this node is active, and run the service until that changes.
    Run,
    /// Delete the namespace. The blackhole routes for its remote networks stay.
    Delete,
}
