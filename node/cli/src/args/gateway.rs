//! Command-line arguments of `gateway`.

use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::path::PathBuf;
use tidegate_api::GatewayClearRequest;
use tidegate_rules::PublicKey;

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
    ///
    /// Also names certificate revocation lists that are missing or expired.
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
    /// Remove a WireGuard peer from the policy.
    ///
    /// With `--apply`, the peer's tunnel closes immediately. Otherwise the command prints the TOML table that
    /// you must delete from the policy. Rules that name the peer's address are not changed.
    ///
    /// `--apply` also revokes the peer's key, so that no file, rollback or backup brings the peer back.
    #[command(after_help = "Example:\n  tidegate gateway remove-peer ann-phone --apply")]
    RemovePeer(RemovePeerArgs),
    /// Import the peers of an existing WireGuard server.
    ///
    /// Reads the server's configuration file, and prints the TOML tables that you must add to the policy. The
    /// peers keep their keys and addresses, so their own files stay valid. A comment next to `[Peer]` becomes
    /// the peer's name. The server's own tunnel address is reserved, so that `add-peer` never assigns it.
    ///
    /// The policy must already have a `[wireguard]` section with the server's public key. The server's private
    /// key is only compared with that key, and is never printed or sent to the cluster.
    ///
    /// If the file has an error or another key, nothing is imported and the exit code is 2. The printed
    /// tables include preshared keys.
    #[command(after_help = "\
Examples:
  tidegate gateway import wg0.conf
  tidegate gateway import wg0.conf --apply")]
    Import(ImportPeersArgs),
}

/// Arguments of `gateway add-peer`.
#[derive(Args, Debug)]
pub struct AddPeerArgs {
    /// Peer name, as used in the policy, reports and logs.
    pub name: String,
    /// Add the peer to the cluster's policy immediately.
    ///
    /// Exits with code 4 while a policy change awaits confirmation.
    #[arg(long)]
    pub apply: bool,
    /// Public key of a peer that has its own key pair.
    ///
    /// The command then generates no keys, and prints a configuration file without `PrivateKey`. With
    /// `--apply`, it admits a revoked key again.
    #[arg(long, value_name = "KEY", conflicts_with = "qr")]
    pub public_key: Option<PublicKey>,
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

/// Arguments of `gateway remove-peer`.
#[derive(Args, Debug)]
pub struct RemovePeerArgs {
    /// Peer name, as `gateway sessions` shows it.
    pub name: String,
    /// Remove the peer from the policy immediately.
    ///
    /// Exits with code 4 while a policy change awaits confirmation.
    #[arg(long)]
    pub apply: bool,
}

/// Arguments of `gateway import`.
#[derive(Args, Debug)]
pub struct ImportPeersArgs {
    /// The server's configuration file, such as wg0.conf.
    pub file: PathBuf,
    /// Add the peers to the cluster's policy immediately.
    ///
    /// Exits with code 4 while a policy change awaits confirmation.
    #[arg(long)]
    pub apply: bool,
    /// Zone of the peers (default: tunnel).
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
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
    /// The peer reconnects automatically. To lock it out, use `gateway remove-peer`.
    ///
    /// Also resets the peer's handshake timestamp, which readmits a peer whose clock was set back.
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
