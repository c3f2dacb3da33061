//! Command-line arguments of `schema`.

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum SchemaSubject {
    /// The policy file.
    Policy,
    /// The node configuration, node.toml.
    Node,
    /// The operator API.
    Api,
}
