//! Command-line arguments of `gateway`.

use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::path::PathBuf;
use tidegate_api::GatewayClearRequest;

/// Subcommands of `gateway`.
#[derive(Subcommand, Debug)]
pub enum GatewayCommand {
    /// List VPN client sessions and WireGuard peers.
    ///
    /// Shows the number of client sessions in each state, then lists the federations and WireGuard peers. A
    /// federation is a group of apps on one device that share a login. `-o wide` adds traffic counters and
    /// public keys.
    #[command(after_help = "Examples:\n  tidegate gateway sessions\n  tidegate gateway sessions -o json")]
    Sessions,
    /// Show the status of the VPN gateway and the node on which it is active.
    ///
    /// Includes the gateway's addresses, address pool usage, and counters for authentications and dropped
    /// packets. Exits with code 5 if the gateway is not serving clients.
    #[command(after_help = "Example:\n  tidegate gateway show")]
    Show,
    /// Disconnect VPN clients immediately, forcing them to authenticate again.
    #[command(after_help = "Examples:\n  tidegate gateway clear --user ann\n  tidegate gateway clear --all")]
    #[command(override_usage = "tidegate gateway clear [OPTIONS] <--id|--user|--peer|--all>")]
    Clear(GatewayClearArgs),
    /// Hash a password for a `[[user]]` in the policy.
    ///
    /// Prints the value for the `password` key. On a terminal, the command prompts for the password twice
    /// without echoing it. Otherwise it reads one line from stdin. Does not need the daemon.
    #[command(after_help = "\
Examples:
  tidegate gateway hash-password
  tidegate gateway hash-password < password.txt")]
    HashPassword,
    /// Generate the gateway's WireGuard private key and print the public key.
    ///
    /// If the file already exists, the command leaves the file unchanged and prints the matching public key.
    /// Does not need the daemon.
    #[command(after_help = "Example:\n  tidegate gateway make-key /etc/tidegate/wireguard.key")]
    MakeKey {
        /// Path of the private key file. Set `wireguard_key` in node.toml to this path. All nodes need the
        /// same key.
        file: PathBuf,
    },
    /// Generate a WireGuard configuration for a new device or site.
    ///
    /// Generates the peer's keys, picks a free address and prints the peer's configuration file to stdout. On
    /// stderr, the command prints the TOML table that you must add to the policy. If stderr is a terminal, it
    /// also shows a QR code for phones.
    ///
    /// The peer's private key exists only in that configuration file, and is never sent to the cluster.
    #[command(after_help = "\
Examples:
  tidegate gateway add-peer ann-phone --apply
  tidegate gateway add-peer branch --network 10.20.0.0/16 --apply > branch.conf")]
    AddPeer(AddPeerArgs),
}

/// Arguments of `gateway add-peer`.
#[derive(Args, Debug)]
pub struct AddPeerArgs {
    /// Peer name, as used in the policy, reports and logs.
    pub name: String,
    /// Add the peer to the cluster's policy immediately.
    #[arg(long)]
    pub apply: bool,
    /// Network behind the peer, for a site-to-site tunnel (repeatable).
    #[arg(long, value_name = "PREFIX")]
    pub network: Vec<IpNet>,
    /// Prefix that the peer routes into the tunnel (repeatable). Overrides `routes` in `[wireguard]`.
    #[arg(long, value_name = "PREFIX")]
    pub route: Vec<IpNet>,
    /// Zone of the peer (default: tunnel).
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Print the QR code even if stderr is not a terminal.
    #[arg(long)]
    pub qr: bool,
}

/// Arguments of `gateway clear`.
#[derive(Args, Debug)]
#[group(required = true)]
pub struct GatewayClearArgs {
    /// Disconnect one federation (a group of apps that share a login). Give the ID that `gateway sessions`
    /// shows.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Disconnect all sessions of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Disconnect this WireGuard peer.
    ///
    /// The peer reconnects automatically. To lock it out, remove it from the policy.
    #[arg(long, value_name = "NAME")]
    peer: Option<String>,
    /// Disconnect all clients and peers.
    #[arg(long)]
    all: bool,
}

impl From<GatewayClearArgs> for GatewayClearRequest {
    fn from(GatewayClearArgs { id, user, peer, all }: GatewayClearArgs) -> GatewayClearRequest {
        GatewayClearRequest { federation_id: id, user, wireguard_peer: peer, all, requested_by: None }
    }
}
