//! The in-process packet ports between the gateway and the workers. Each is opened when a policy first needs
//! it, and stays open.

use super::Gateway;
use crate::parts::core::NodeCore;
use std::sync::Arc;
use tidegate_dataplane::route::{GATEWAY_PORT, PortId, TUNNEL_PORT, WIREGUARD_PORT};
use tidegate_netlink::TUNNEL_MACS;
use tidegate_tunnels::socket::SocketWakers;
use tidegate_xdp::process_port::{FarEnd, ProcessMacs, ProcessPort};

#[derive(Default)]
pub(super) struct Wires {
    inner: Option<Arc<ProcessPort>>,
    quic: Option<Arc<ProcessPort>>,
    wakers: Arc<SocketWakers>,
    wireguard: Option<Arc<ProcessPort>>,
}

impl Wires {
    /// Returns the port for the packets inside tunnels, opening it if needed.
    async fn inner(&mut self, core: &NodeCore, gateway: &Gateway) -> Result<Arc<ProcessPort>, String> {
        if let Some(port) = &self.inner {
            return Ok(port.clone());
        }
        let port = open(core, TUNNEL_PORT, gateway.tunnels.clone()).await?;
        gateway.tunnels.join(port.clone());
        for worker in 0..port.workers() {
            gateway.runtime.spawn(gateway.tunnels.clone().deliver(worker));
        }
        Ok(self.inner.insert(port).clone())
    }

    /// Returns the port for QUIC packets and the wakers of its socket.
    pub(super) async fn quic(
        &mut self,
        core: &NodeCore,
        gateway: &Gateway,
    ) -> Result<(Arc<ProcessPort>, Arc<SocketWakers>), String> {
        self.inner(core, gateway).await?;
        let port = match self.quic.take() {
            Some(port) => port,
            None => open(core, GATEWAY_PORT, self.wakers.clone()).await?,
        };
        Ok((self.quic.insert(port).clone(), self.wakers.clone()))
    }

    /// Returns the port for the packets inside tunnels, and the port for encrypted WireGuard packets.
    pub(super) async fn wireguard(
        &mut self,
        core: &NodeCore,
        gateway: &Gateway,
    ) -> Result<[Arc<ProcessPort>; 2], String> {
        let inner = self.inner(core, gateway).await?;
        if let Some(port) = &self.wireguard {
            return Ok([inner, port.clone()]);
        }
        let wireguard = gateway.tunnels.wireguard();
        let port = open(core, WIREGUARD_PORT, wireguard.clone()).await?;
        gateway.runtime.spawn(wireguard.clone().serve(port.clone()));
        Ok([inner, self.wireguard.insert(port).clone()])
    }
}

async fn open(core: &NodeCore, port: PortId, far_end: Arc<dyn FarEnd>) -> Result<Arc<ProcessPort>, String> {
    let (ports, macs) = (core.ports.clone(), ProcessMacs { port: TUNNEL_MACS[0], far_end: TUNNEL_MACS[1] });
    let open = move || ports.open_process_port(port, macs, &far_end);
    tokio::task::spawn_blocking(open).await.map_err(|e| e.to_string())?.map(Arc::new)
}
