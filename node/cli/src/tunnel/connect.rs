//! Implements `tunnel connect`: sets up the tunnel, runs it, and cleans up on exit.

use super::network::TunnelNetwork;
use super::resolver::{self, DnsSettings};
use super::status_file::{self, TunnelState, TunnelStatus};
use crate::output::{format_duration, print, print_verbatim};
use crate::signals::ShutdownSignals;
use crate::{OutputFormat, TunnelConnectArgs};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::json;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::markup::escape_line;
use tidegate_gateway_net::client::device::{
    self, AsyncDevice, BlockedIpFamilies, IPV4_MIN_MTU, IPV6_MIN_MTU, TUNNEL_MTU_MAX, TunWriter,
};
use tidegate_gateway_net::client::{ClientConfig, ClientEvent, GatewayClient, PacketSender};
use tokio::time::{MissedTickBehavior, interval};

/// Interval at which the TUN device's MTU is adjusted to the path MTU, which grows during the first seconds
/// of a connection.
const MTU_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    config: ClientConfig,
    arguments: &TunnelConnectArgs,
    output_format: OutputFormat,
) -> CommandResult {
    status_file::remove_files_of_dead_pids().into_iter().for_each(resolver::remove_stale_resolvconf_record);
    let tun_device = device::create_tun_device(arguments.interface.as_deref()).map_err(|e| {
        CommandFailure::error(format!(
            "cannot create the tunnel interface: {e}\n  help: run as root, or with CAP_NET_ADMIN"
        ))
    })?;
    let setup_error =
        |e: &dyn std::fmt::Display| CommandFailure::error(format!("cannot set up the tunnel interface: {e}"));
    let interface = tun_device.name().map_err(|e| setup_error(&e))?;
    let network = TunnelNetwork::open(tun_device.if_index().map_err(|e| setup_error(&e))?)
        .await
        .map_err(|e| setup_error(&e))?;
    let client = GatewayClient::start(config, Box::new(TunWriter::new(tun_device.clone())))
        .map_err(|e| CommandFailure::usage_error(e.to_string()))?;
    let mut status = TunnelStatus::new(interface, arguments.gateway.to_string(), arguments.app.clone());
    (status.app_federation, status.is_full_tunnel) = (arguments.federation.clone(), arguments.full);
    let dns_settings = DnsSettings::new(&status.interface);
    let blocked_families = Arc::<BlockedIpFamilies>::default();
    let mut session = TunnelSession {
        tun_device,
        network,
        dns_settings,
        status,
        blocked_families,
        gateway_address: None,
        output_format,
    };
    session.write_status_file();
    let (result, client) = session.run(client).await;
    client.close().await;
    session.status.remove_file();
    if let Err(e) = session.dns_settings.restore() {
        eprintln!("tidegate: cannot restore the DNS settings, which still point to the tunnel: {e}");
    }
    if let Err(e) = session.network.remove_gateway_bypass_route().await {
        eprintln!(
            "tidegate: cannot remove the route to the gateway: {e}; the next `tidegate tunnel connect` will \
             remove it"
        );
    }
    result
}

fn warn_prefix_not_tunnelled(net: IpNet, reason: &str) {
    eprintln!("tidegate: {net} is not routed through the tunnel: {reason}");
}

struct TunnelSession {
    tun_device: Arc<AsyncDevice>,
    network: TunnelNetwork,
    dns_settings: DnsSettings,
    status: TunnelStatus,
    blocked_families: Arc<BlockedIpFamilies>,
    gateway_address: Option<IpAddr>,
    output_format: OutputFormat,
}

impl TunnelSession {
    async fn run(&mut self, mut client: GatewayClient) -> (CommandResult, GatewayClient) {
        let mut signals = match ShutdownSignals::new() {
            Ok(signals) => signals,
            Err(failure) => return (Err(failure), client),
        };
        let sender = client.sender();
        let outbound_task =
            device::forward_to_tunnel(self.tun_device.clone(), sender.clone(), self.blocked_families.clone());
        // Spawn a separate task, so that outbound packets can be handled in parallel with inbound packets.
        let mut outbound_task = tokio::spawn(outbound_task);
        let mut mtu_timer = interval(MTU_UPDATE_INTERVAL);
        mtu_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let result = loop {
            tokio::select! {
                event = client.next_event() => match event {
                    Some(ClientEvent::Fatal(reason)) => break Err(CommandFailure::error(reason.to_string())),
                    Some(event) => if let Err(failure) = self.handle_event(event).await {
                        break Err(failure);
                    },
                    None => break Err(CommandFailure::error("the tunnel client stopped")),
                },
                _ = mtu_timer.tick() => self.update_mtu(&sender),
                () = self.network.wait_for_network_change() => {
                    self.refresh_routes().await;
                    sender.send_keep_alive();
                }
                result = &mut outbound_task => {
                    let reason = result.map_or_else(|e| e.to_string(), |e| e.to_string());
                    break Err(CommandFailure::error(format!("the tunnel interface failed: {reason}")));
                }
                () = signals.wait() => break Ok(Exit::Ok),
            }
        };
        outbound_task.abort();
        (result, client)
    }

    async fn handle_event(&mut self, event: ClientEvent) -> Result<(), CommandFailure> {
        match event {
            ClientEvent::Up {
                gateway,
                addresses,
                mut routes,
                used_token,
                downtime,
                dns_servers,
                search_domains,
            } => {
                // A dual-stack socket reports an IPv4 address in IPv4-mapped form.
                let ip = gateway.ip().to_canonical();
                self.gateway_address = Some(ip);
                if self.status.is_full_tunnel {
                    // Block any address family that the tunnel does not carry, so that it cannot bypass the
                    // tunnel.
                    let has_family = |v6: bool| addresses.iter().any(|net| net.addr().is_ipv6() == v6);
                    self.blocked_families.set([!has_family(false), !has_family(true)]);
                    routes = vec![Ipv4Net::default().into(), Ipv6Net::default().into()];
                }
                for (net, reason) in self.network.set_addresses(&addresses).await {
                    eprintln!("tidegate: cannot assign {net} to {}: {reason}", self.status.interface);
                }
                for (net, reason) in self.network.set_routes(&routes, ip).await {
                    warn_prefix_not_tunnelled(net, &reason);
                }
                match self.dns_settings.apply(&dns_servers, &search_domains) {
                    Ok(note) => note.into_iter().for_each(|note| eprintln!("tidegate: {note}")),
                    Err(e) => eprintln!("tidegate: DNS settings left unchanged: {e}"),
                }
                self.status.set_state(TunnelState::Up);
                self.status.reconnects += u64::from(downtime.is_some());
                let format_prefixes =
                    |nets: &[IpNet]| nets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let text = match downtime {
                    None => format!(
                        "connected to {ip} as {} on {}; routes: {}",
                        format_prefixes(&addresses),
                        self.status.interface,
                        format_prefixes(&routes)
                    ),
                    Some(downtime) => {
                        let auth_method = if used_token { "using a token" } else { "using credentials" };
                        format!(
                            "reconnected after {}, {auth_method}",
                            format_duration(Some(downtime.as_secs_f64()))
                        )
                    }
                };
                (self.status.addresses, self.status.routes) = (addresses, routes);
                let downtime_s = downtime.map(|downtime| downtime.as_secs_f64());
                self.print_event(
                    &text,
                    json!({ "event": "up", "by_token": used_token, "away_s": downtime_s }),
                )?;
            }
            ClientEvent::Lost { reason } => {
                self.status.set_state(TunnelState::Lost);
                self.print_event(
                    &format!("connection lost: {reason}"),
                    json!({ "event": "lost", "why": reason }),
                )?;
            }
            ClientEvent::Retrying { reason, retry_delay } => {
                self.refresh_routes().await;
                let retry_delay_s = retry_delay.as_secs_f64();
                let text = format!("{reason}; retrying in {}", format_duration(Some(retry_delay_s)));
                self.print_event(
                    &text,
                    json!({ "event": "waiting", "why": reason, "pause_s": retry_delay_s }),
                )?;
            }
            ClientEvent::Fatal(reason) => return Err(CommandFailure::error(reason.to_string())),
        }
        self.write_status_file();
        Ok(())
    }

    /// Refreshes the routes, so that the tunnel's own packets still bypass the tunnel after a network change.
    async fn refresh_routes(&mut self) {
        let Some(gateway) = self.gateway_address else { return };
        for (net, reason) in self.network.reconcile_routes(gateway).await {
            warn_prefix_not_tunnelled(net, &reason);
        }
    }

    /// Prints an event on one line. JSON output also includes the tunnel's current status.
    fn print_event(&self, text: &str, mut event: serde_json::Value) -> Result<(), CommandFailure> {
        if self.output_format != OutputFormat::Json {
            return print(&format!("{}\n", escape_line(text)));
        }
        event["tunnel"] = json!(self.status);
        print_verbatim(&format!("{event}\n"))
    }

    fn write_status_file(&self) {
        if let Err(e) = self.status.write_file() {
            eprintln!(
                "tidegate: cannot write the status file in {}: {e}; `tidegate tunnel status` will not show \
                 this tunnel",
                status_file::STATUS_DIR
            );
        }
    }

    fn update_mtu(&self, sender: &PacketSender) {
        let Some(path_mtu) = sender.mtu() else { return };
        // With `--full`, IPv6 is always routed into the tunnel, if only to block it, so the device needs the
        // minimum IPv6 MTU.
        let has_v6 =
            self.status.is_full_tunnel || self.status.addresses.iter().any(|net| net.addr().is_ipv6());
        let mtu_min = if has_v6 { IPV6_MIN_MTU } else { IPV4_MIN_MTU };
        let mtu = u16::try_from(path_mtu).unwrap_or(TUNNEL_MTU_MAX).clamp(mtu_min, TUNNEL_MTU_MAX);
        if self.tun_device.mtu().is_ok_and(|current| current != mtu)
            && let Err(e) = self.tun_device.set_mtu(mtu)
        {
            eprintln!("tidegate: cannot set the MTU of {} to {mtu}: {e}", self.status.interface);
        }
    }
}
