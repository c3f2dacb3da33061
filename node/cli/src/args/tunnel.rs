//! Command-line arguments of `tunnel`.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use tidegate_gateway_net::client::GatewayUrl;

/// Subcommands of `tunnel`.
#[derive(Subcommand, Debug)]
pub enum TunnelCommand {
    /// Connect this machine to a VPN gateway, and stay connected until Ctrl-C.
    ///
    /// Creates a tunnel interface with the addresses that the gateway assigns, and adds routes for the
    /// networks behind the tunnel. DNS settings are unchanged unless you give --dns. Requires root or
    /// CAP_NET_ADMIN.
    ///
    /// If the tunnel goes down, the client keeps trying to reconnect. No credentials are needed as long as
    /// the gateway still has the client's session. While the tunnel is down, traffic for the tunnel is
    /// dropped and never takes another route. With --full, neither IPv4 nor IPv6 can take another route, even
    /// if the tunnel carries only one of the two.
    ///
    /// The password is read from --password-file, from TIDEGATE_PASSWORD or from a prompt. The client prints
    /// one line each time the tunnel's state changes (with -o json, one JSON object). Its `event` is `up`,
    /// `lost` or `waiting` (an attempt failed), and `tunnel` has the format of `tunnel status`.
    ///
    /// If the gateway's address lies in a tunnelled network, the client adds a separate route to the gateway.
    /// It removes that route on exit or, after a crash, at its next start.
    #[command(after_help = "\
Examples:
  tidegate tunnel connect https://vpn.example --app backup --user ann
  tidegate tunnel connect https://vpn.example:8443 --app backup --user ann \\
      --password-file /etc/tidegate/password \\
      --state /var/lib/tidegate/backup.json
  tidegate tunnel connect https://10.0.0.1 --app laptop --full \\
      --ca ca.pem --cert ann.pem --key ann.key")]
    Connect(Box<TunnelConnectArgs>),
    /// List the tunnels on this machine.
    ///
    /// In JSON, `comebacks` counts the reconnections.
    #[command(after_help = "Examples:\n  tidegate tunnel status\n  tidegate tunnel status -o json")]
    Status,
}

/// Arguments of `tunnel connect`.
#[derive(Args, Debug)]
pub struct TunnelConnectArgs {
    /// Gateway URL, as `https://HOST[:PORT]` (default port: 443).
    #[arg(value_name = "URL")]
    pub gateway: GatewayUrl,
    /// Name of the app that the tunnel is for.
    #[arg(long, value_name = "NAME")]
    pub app: String,
    /// Name of a federation, which is a group of apps on this device that share one login. Only the first app
    /// in the federation needs the password.
    #[arg(long, value_name = "NAME")]
    pub federation: Option<String>,
    /// Name of this device (default: the host name). Each of a user's machines needs a different name.
    ///
    /// With the same name, the second machine takes over the first one's tunnel.
    #[arg(long, value_name = "NAME")]
    pub device: Option<String>,
    /// Route all traffic through the tunnel. By default, only the networks listed in `targets` for the user's
    /// auth group use the tunnel.
    #[arg(long)]
    pub full: bool,
    /// While the tunnel is running, use the DNS servers that the gateway provides. Requires systemd-resolved
    /// or resolvconf.
    #[arg(long)]
    pub dns: bool,
    /// User name for password authentication.
    #[arg(long, value_name = "NAME", required_unless_present = "cert", conflicts_with = "cert")]
    pub user: Option<String>,
    /// Read the password from the first line of this file.
    #[arg(long, value_name = "FILE", requires = "user")]
    pub password_file: Option<PathBuf>,
    /// Client certificate, followed by any intermediate certificates (PEM).
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Verify the gateway against these CA certificates (PEM) instead of the system trust store.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Save the reconnection state in this file, so that no credentials are needed after a client restart.
    ///
    /// A client that has started without a password exits when the gateway ends the saved login.
    #[arg(long, value_name = "FILE")]
    pub state: Option<PathBuf>,
    /// Name of the tunnel interface (default: chosen by the kernel).
    #[arg(long, value_name = "NAME")]
    pub interface: Option<String>,
}
