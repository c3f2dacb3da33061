//! Reads the kernel's IPsec policies (`ip xfrm policy`), and listens for changes to them.

use super::error::MirrorError;
use super::kernel::KernelIpsecPolicy;
use futures::StreamExt;
use ipnet::IpNet;
use netlink_packet_xfrm::policy::{DelGetMessage, ModifyMessage};
use netlink_packet_xfrm::{
    Address, XFRM_POLICY_BLOCK, XFRM_POLICY_FWD, XFRM_POLICY_OUT, XFRMNLGRP_EXPIRE, XFRMNLGRP_POLICY,
    XfrmAttrs, XfrmMessage,
};
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::proto::{ConnectionHandle, new_connection};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_XFRM};
use std::io;
use std::net::IpAddr;
use tidegate_dataplane::route::{IpsecDirection, IpsecPolicy, MaskedPort};
use tokio::task::JoinSet;

const EPERM: i32 = 1;
const EPROTONOSUPPORT: i32 = 93;

/// The sockets for dumps and for notifications.
pub(super) struct XfrmConnection {
    dump_handle: ConnectionHandle<XfrmMessage>,
    events: TokioSocket,
}

impl XfrmConnection {
    /// Returns `None` if the kernel has no IPsec, or if the process lacks `CAP_NET_ADMIN` and therefore cannot
    /// forward either.
    pub(super) fn connect(tasks: &mut JoinSet<()>) -> io::Result<Option<XfrmConnection>> {
        let events: TokioSocket = match subscribe() {
            Err(error) if matches!(error.raw_os_error(), Some(EPERM | EPROTONOSUPPORT)) => return Ok(None),
            events => events?,
        };
        let (connection, dump_handle, _) = new_connection::<XfrmMessage>(NETLINK_XFRM)?;
        tasks.spawn(connection);
        Ok(Some(XfrmConnection { dump_handle, events }))
    }

    /// Waits until the policies may have changed.
    pub(super) async fn wait_for_change(&self) {
        // An error means that notifications were lost.
        let _ = self.events.recv_from_full().await;
    }

    /// Returns the policies that can apply to transit traffic, oldest first.
    pub(super) async fn dump(&self) -> Result<Vec<KernelIpsecPolicy>, MirrorError> {
        let mut request = NetlinkMessage::from(XfrmMessage::GetPolicy(DelGetMessage::default()));
        request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
        let mut responses =
            self.dump_handle.request(request, SocketAddr::new(0, 0)).map_err(|_| MirrorError::Closed)?;
        let mut policies = Vec::new();
        while let Some(response) = responses.next().await {
            match response.payload {
                NetlinkPayload::InnerMessage(XfrmMessage::AddPolicy(message)) => {
                    policies.extend(parse_policy(&message));
                }
                NetlinkPayload::Error(error) if error.code.is_some() => {
                    return Err(rtnetlink::Error::NetlinkError(error).into());
                }
                _ => {}
            }
        }
        policies.reverse();
        Ok(policies)
    }
}

fn subscribe() -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(NETLINK_XFRM)?;
    let groups: u32 = 1 << (XFRMNLGRP_POLICY - 1) | 1 << (XFRMNLGRP_EXPIRE - 1);
    socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
    Ok(socket)
}

/// Returns `None` for a policy that cannot match transit traffic, which has no socket, mark or XFRM interface.
fn parse_policy(message: &ModifyMessage) -> Option<KernelIpsecPolicy> {
    let (info, selector) = (&message.user_policy_info, &message.user_policy_info.selector);
    // The kernel reports socket policies with directions above `XFRM_POLICY_FWD`.
    let direction: IpsecDirection = match info.direction {
        XFRM_POLICY_OUT => IpsecDirection::Out,
        XFRM_POLICY_FWD => IpsecDirection::Forward,
        _ => return None,
    };
    let mut forbids_cleartext: bool = info.action == XFRM_POLICY_BLOCK;
    for attribute in &message.nlas {
        match attribute {
            XfrmAttrs::Template(templates) => {
                forbids_cleartext |= templates.iter().any(|it| it.optional == 0)
            }
            XfrmAttrs::Mark(mark) if mark.value != 0 => return None,
            XfrmAttrs::IfId(1..) => return None,
            _ => {}
        }
    }
    let prefix = |address: &Address, prefix_len: u8| {
        let address: IpAddr = match AddressFamily::from(u8::try_from(selector.family).ok()?) {
            AddressFamily::Inet => address.to_ipv4().into(),
            AddressFamily::Inet6 => address.to_ipv6().into(),
            _ => return None,
        };
        IpNet::new(address, prefix_len).ok()
    };
    let policy = IpsecPolicy {
        direction,
        priority: info.priority,
        source: prefix(&selector.saddr, selector.prefixlen_s)?,
        destination: prefix(&selector.daddr, selector.prefixlen_d)?,
        protocol: (selector.proto != 0).then_some(selector.proto),
        ports: [
            MaskedPort { port: selector.sport, mask: selector.sport_mask },
            MaskedPort { port: selector.dport, mask: selector.dport_mask },
        ],
        egress_port: None,
        forbids_cleartext,
    };
    Some(KernelIpsecPolicy {
        policy,
        egress_ifindex: u32::try_from(selector.ifindex).ok().filter(|it| *it != 0),
    })
}
