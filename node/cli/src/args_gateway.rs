//! `gateway`: the command line.

use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::path::PathBuf;
use tidegate_api::GatewayClear;

/// `gateway`.
#[derive(Subcommand, Debug)]
pub enum GatewayVerb {
    /// Clients' sessions: how many there are in each state, then every federation, and every peer of WireGuard. `-o wide` adds traffic.
    #[command(after_help = "Examples:\n  tidegate gateway sessions\n  tidegate gateway sessions -o json")]
    Sessions,
    /// Whether clients are served, and by which node; addresses, credentials and dropped packets in numbers.
    ///
    /// Exit code 5 if no client is served.
    #[command(after_help = "Example:\n  tidegate gateway show")]
    Show,
    /// End sessions of clients at once: their apps must authenticate again.
    #[command(after_help = "Examples:\n  tidegate gateway clear --user ann\n  tidegate gateway clear --all")]
    Clear(GatewayClearArgs),
    /// Make the hash of a user's password, for `password` of a [[user]] in the policy. Needs no daemon.
    ///
    /// Asks for the password twice, and shows nothing of it. Without a terminal it reads one line from stdin.
    #[command(
        after_help = "Examples:\n  tidegate gateway hash-password\n  tidegate gateway hash-password < password.txt"
    )]
    HashPassword,
    /// Make the private key of [wireguard], and print its public key. Needs no daemon.
    ///
    /// If the file is there already, it stays as it is, and its public key is printed.
    #[command(after_help = "Example:\n  tidegate gateway make-key /etc/tidegate/wireguard.key")]
    MakeKey {
        /// The file, for `wireguard_key` in node.toml. All nodes need the same.
        file: PathBuf,
    },
    /// Make keys and find an address for a device or site with WireGuard, and print its file.
    ///
    /// The file goes to stdout; the table for the policy, and on a terminal a QR code for phones, go to stderr. The peer's
    /// private key is in that file only, and never reaches the cluster.
    #[command(
        after_help = "Examples:\n  tidegate gateway add-peer ann-phone --apply\n  tidegate gateway add-peer branch --network 10.20.0.0/16 --apply > branch.conf"
    )]
    AddPeer(AddPeerArgs),
}

/// `gateway add-peer`.
#[derive(Args, Debug)]
pub struct AddPeerArgs {
    /// What the policy, reports and logs call it.
    pub name: String,
    /// Add it to the cluster's policy at once.
    #[arg(long)]
    pub apply: bool,
    /// A network behind it: it is a site's router. May be given several times.
    #[arg(long, value_name = "PREFIX")]
    pub network: Vec<IpNet>,
    /// What it sends into the tunnel, in place of `routes` of [wireguard]. May be given several times.
    #[arg(long, value_name = "PREFIX")]
    pub route: Vec<IpNet>,
    /// The zone that it is in, if not `tunnel`.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Print the QR code also where stderr is no terminal.
    #[arg(long)]
    pub qr: bool,
}

/// `gateway clear`.
#[derive(Args, Debug)]
#[group(required = true)]
pub struct GatewayClearArgs {
    /// This federation; `gateway sessions` names them.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Those of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The tunnel of this peer of WireGuard. It comes back by itself: remove it from the policy to lock it out.
    #[arg(long, value_name = "NAME")]
    peer: Option<String>,
    /// All of them.
    #[arg(long)]
    all: bool,
}

impl From<GatewayClearArgs> for GatewayClear {
    fn from(GatewayClearArgs { id, user, peer, all }: GatewayClearArgs) -> GatewayClear {
        GatewayClear { id, user, peer, all, by: None }
    }
}
