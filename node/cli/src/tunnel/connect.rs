//! Implements `tunnel connect`: sets up the tunnel, runs it, and cleans up on exit.

use super::network::Network;
use super::resolver::{self, Resolver};
use super::running::{self, RunningTunnel, TunnelState};
use crate::output::{duration, print};
use crate::top::terminal::EndSignals;
use crate::{OutputFormat, TunnelConnectArgs};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::json;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_gateway_net::client::device::{self, AsyncDevice, Barred, MTU_MAX, MTU_MIN, MTU_V6, ToHost};
use tidegate_gateway_net::client::{Change, Client, ClientConfig, PacketSender};
use tokio::time::{MissedTickBehavior, interval};

/// Interval at which the TUN device's MTU is adjusted to the path MTU, which grows during the first seconds
/// of a connection.
const MTU_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn connect(
    config: ClientConfig,
    arguments: &TunnelConnectArgs,
    output: OutputFormat,
) -> VerbResult {
    running::tidy().into_iter().for_each(resolver::forget);
    let device = device::open(arguments.interface.as_deref()).map_err(|e| {
        VerbFailure::error(format!(
            "cannot create the tunnel interface: {e}\n  help: run as root, or with CAP_NET_ADMIN"
        ))
    })?;
    let failed =
        |e: &dyn std::fmt::Display| VerbFailure::error(format!("cannot set up the tunnel interface: {e}"));
    let interface = device.name().map_err(|e| failed(&e))?;
    let network = Network::open(device.if_index().map_err(|e| failed(&e))?).await.map_err(|e| failed(&e))?;
    let client = Client::start(config, Box::new(ToHost::new(device.clone())))
        .map_err(|e| VerbFailure::usage(e.to_string()))?;
    let mut shown = RunningTunnel::new(interface, arguments.gateway.to_string(), arguments.app.clone());
    (shown.federation, shown.full) = (arguments.federation.clone(), arguments.full);
    let resolver = Resolver::new(&shown.interface);
    let barred = Arc::<Barred>::default();
    let mut session = Session { device, network, resolver, shown, barred, gateway: None, output };
    session.show();
    let (result, client) = session.run(client).await;
    client.close().await;
    session.shown.remove();
    if let Err(e) = session.resolver.restore() {
        eprintln!("tidegate: cannot restore the DNS settings, which still point to the tunnel: {e}");
    }
    if let Err(e) = session.network.remove().await {
        eprintln!(
            "tidegate: cannot remove the route to the gateway: {e}; the next `tidegate tunnel connect` will \
             remove it"
        );
    }
    result
}

fn say_missing(net: IpNet, why: &str) {
    eprintln!("tidegate: {net} is not routed through the tunnel: {why}");
}

struct Session {
    device: Arc<AsyncDevice>,
    network: Network,
    resolver: Resolver,
    shown: RunningTunnel,
    barred: Arc<Barred>,
    gateway: Option<IpAddr>,
    output: OutputFormat,
}

impl Session {
    async fn run(&mut self, mut client: Client) -> (VerbResult, Client) {
        let mut end = match EndSignals::new() {
            Ok(end) => end,
            Err(failure) => return (Err(failure), client),
        };
        let sender = client.sender();
        let carry_out = device::carry_out(self.device.clone(), sender.clone(), self.barred.clone());
        // Spawn a separate task, so that outbound packets can be handled in parallel with inbound packets.
        let mut carry_out = tokio::spawn(carry_out);
        let mut look = interval(MTU_EVERY);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let result = loop {
            tokio::select! {
                change = client.change() => match change {
                    Some(Change::Denied(why)) => break Err(VerbFailure::error(why.to_string())),
                    Some(change) => if let Err(failure) = self.follow(change).await {
                        break Err(failure);
                    },
                    None => break Err(VerbFailure::error("the tunnel client stopped")),
                },
                _ = look.tick() => self.follow_mtu(&sender),
                () = self.network.changed() => {
                    self.find_gateway().await;
                    sender.call();
                }
                failed = &mut carry_out => {
                    let why = failed.map_or_else(|e| e.to_string(), |e| e.to_string());
                    break Err(VerbFailure::error(format!("the tunnel interface failed: {why}")));
                }
                () = end.wait() => break Ok(Exit::Ok),
            }
        };
        carry_out.abort();
        (result, client)
    }

    async fn follow(&mut self, change: Change) -> Result<(), VerbFailure> {
        match change {
            Change::Up { gateway, addresses, mut routes, by_token, away, dns, search } => {
                // A dual-stack socket reports an IPv4 address in IPv4-mapped form.
                let ip = gateway.ip().to_canonical();
                self.gateway = Some(ip);
                if self.shown.full {
                    // Block any address family that the tunnel does not carry, so that it cannot bypass the
                    // tunnel.
                    let has = |v6: bool| addresses.iter().any(|net| net.addr().is_ipv6() == v6);
                    self.barred.set([!has(false), !has(true)]);
                    routes = vec![Ipv4Net::default().into(), Ipv6Net::default().into()];
                }
                for (net, why) in self.network.set_addresses(&addresses).await {
                    eprintln!("tidegate: cannot assign {net} to {}: {why}", self.shown.interface);
                }
                for (net, why) in self.network.set_routes(&routes, ip).await {
                    say_missing(net, &why);
                }
                match self.resolver.set(&dns, &search) {
                    Ok(note) => note.into_iter().for_each(|note| eprintln!("tidegate: {note}")),
                    Err(e) => eprintln!("tidegate: DNS settings left unchanged: {e}"),
                }
                self.shown.enter(TunnelState::Up);
                self.shown.comebacks += u64::from(away.is_some());
                let list =
                    |nets: &[IpNet]| nets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let text = match away {
                    None => format!(
                        "connected to {ip} as {} on {}; routes: {}",
                        list(&addresses),
                        self.shown.interface,
                        list(&routes)
                    ),
                    Some(away) => {
                        let by = if by_token { "using a token" } else { "using credentials" };
                        format!("reconnected after {}, {by}", duration(Some(away.as_secs_f64())))
                    }
                };
                (self.shown.addresses, self.shown.routes) = (addresses, routes);
                let away_s = away.map(|away| away.as_secs_f64());
                self.say(&text, json!({ "event": "up", "by_token": by_token, "away_s": away_s }))?;
            }
            Change::Lost { why } => {
                self.shown.enter(TunnelState::Lost);
                self.say(&format!("connection lost: {why}"), json!({ "event": "lost", "why": why }))?;
            }
            Change::Waiting { why, pause } => {
                self.find_gateway().await;
                let pause_s = pause.as_secs_f64();
                let text = format!("{why}; retrying in {}", duration(Some(pause_s)));
                self.say(&text, json!({ "event": "waiting", "why": why, "pause_s": pause_s }))?;
            }
            Change::Denied(why) => return Err(VerbFailure::error(why.to_string())),
        }
        self.show();
        Ok(())
    }

    /// Refreshes the routes, so that the tunnel's own packets still bypass the tunnel after a network change.
    async fn find_gateway(&mut self) {
        let Some(gateway) = self.gateway else { return };
        for (net, why) in self.network.renew(gateway).await {
            say_missing(net, &why);
        }
    }

    /// Prints an event on one line. JSON output also includes the tunnel's current status.
    fn say(&self, text: &str, mut event: serde_json::Value) -> Result<(), VerbFailure> {
        if self.output != OutputFormat::Json {
            return print(&format!("{text}\n"));
        }
        event["tunnel"] = json!(self.shown);
        print(&format!("{event}\n"))
    }

    fn show(&self) {
        if let Err(e) = self.shown.write() {
            eprintln!(
                "tidegate: cannot write the status file in {}: {e}; `tidegate tunnel status` will not show \
                 this tunnel",
                running::FOLDER
            );
        }
    }

    fn follow_mtu(&self, sender: &PacketSender) {
        let Some(longest) = sender.longest() else { return };
        // With `--full`, IPv6 is always routed into the tunnel, if only to block it, so the device needs the
        // minimum IPv6 MTU.
        let has_v6 = self.shown.full || self.shown.addresses.iter().any(|net| net.addr().is_ipv6());
        let least = if has_v6 { MTU_V6 } else { MTU_MIN };
        let mtu = u16::try_from(longest).unwrap_or(MTU_MAX).clamp(least, MTU_MAX);
        if self.device.mtu().is_ok_and(|now| now != mtu)
            && let Err(e) = self.device.set_mtu(mtu)
        {
            eprintln!("tidegate: cannot set the MTU of {} to {mtu}: {e}", self.shown.interface);
        }
    }
}
