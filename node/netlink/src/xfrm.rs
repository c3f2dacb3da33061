//! Reads the kernel's IPsec policies (`ip xfrm policy`), and listens for changes to them.

use super::kernel::KernelIpsecPolicy;
use super::sysctl;
use futures::StreamExt;
use ipnet::IpNet;
use netlink_packet_xfrm::policy::{DefaultMessage, DelGetMessage, ModifyMessage};
use netlink_packet_xfrm::{
    Address, XFRM_POLICY_BLOCK, XFRM_POLICY_FWD, XFRM_POLICY_OUT, XFRM_USERPOLICY_BLOCK, XFRMNLGRP_EXPIRE,
    XFRMNLGRP_POLICY, XfrmAttrs, XfrmMessage,
};
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::proto::{ConnectionHandle, new_connection};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_XFRM};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use tidegate_dataplane::route::{IpsecDirection, IpsecPolicy, MaskedPort};
use tokio::task::JoinSet;

const EPERM: i32 = 1;
const EPROTONOSUPPORT: i32 = 93;
/// From this version of Linux, an update moves a policy behind those in other chains.
const UPDATES_LOSE_RANK_SINCE: [u32; 2] = [6, 12];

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

    /// Returns the policies that can apply to transit traffic, oldest first. `known` is the previous result.
    pub(super) async fn read_policies(
        &self,
        known: &[KernelIpsecPolicy],
    ) -> io::Result<Vec<KernelIpsecPolicy>> {
        let replies = self.request(XfrmMessage::GetPolicy(DelGetMessage::default()), NLM_F_DUMP).await?;
        let policies = replies.iter().rev().filter_map(|reply| match reply {
            XfrmMessage::AddPolicy(message) => parse_policy(message),
            _ => None,
        });
        Ok(order_policies(policies.collect(), known, sysctl::kernel_version() >= UPDATES_LOSE_RANK_SINCE))
    }

    /// Returns the directions that `ip xfrm policy setdefault` has blocked.
    pub(super) async fn read_blocked_directions(&self) -> io::Result<Vec<IpsecDirection>> {
        let replies = match self.request(XfrmMessage::GetPolicyDefault(DefaultMessage::default()), 0).await {
            // Defaults need Linux 5.15.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(Vec::new()),
            replies => replies?,
        };
        let [XfrmMessage::GetPolicyDefault(DefaultMessage { user_policy })] = &replies[..] else {
            return Err(io::Error::other("the kernel did not report its default IPsec policy"));
        };
        Ok([(IpsecDirection::Forward, user_policy.forward), (IpsecDirection::Out, user_policy.output)]
            .into_iter()
            .filter_map(|(direction, action)| (action == XFRM_USERPOLICY_BLOCK).then_some(direction))
            .collect())
    }

    async fn request(&self, message: XfrmMessage, flags: u16) -> io::Result<Vec<XfrmMessage>> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut responses = self
            .dump_handle
            .request(request, SocketAddr::new(0, 0))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        let mut replies = Vec::new();
        while let Some(response) = responses.next().await {
            match response.payload {
                NetlinkPayload::InnerMessage(reply) => replies.push(reply),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                _ => {}
            }
        }
        Ok(replies)
    }
}

/// Reconstructs how the kernel orders equal priorities. `policies` are in the order of their last updates.
///
/// Within a chain, an update keeps the policy's place unless it changes the priority.
fn order_policies(
    mut policies: Vec<KernelIpsecPolicy>,
    known: &[KernelIpsecPolicy],
    do_updates_lose_rank: bool,
) -> Vec<KernelIpsecPolicy> {
    let key = |it: &KernelIpsecPolicy| (it.index, it.policy.priority);
    let known_places: BTreeMap<(u32, u32), u32> = known.iter().map(key).zip(0..).collect();
    policies.iter_mut().zip(1..).for_each(|(it, rank)| it.policy.rank_across_chains = rank);
    policies.sort_by_key(|it| (known_places.get(&key(it)).copied().unwrap_or(u32::MAX), it.index));
    if !do_updates_lose_rank {
        for (KernelIpsecPolicy { policy, .. }, place) in policies.iter_mut().zip(1..) {
            // These kernels give a policy between two hosts no place among the others, so protection wins.
            policy.rank_across_chains = match (policy.is_between_two_hosts(), policy.forbids_cleartext) {
                (true, true) => 0,
                (true, false) => u32::MAX,
                (false, _) => place,
            };
        }
    }
    policies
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
    // A sub-policy adds to the main policy, and so cannot bypass it.
    if !forbids_cleartext
        && message.nlas.iter().any(|it| matches!(it, XfrmAttrs::PolicyType(kind) if kind.ptype != 0))
    {
        return None;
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
        rank_across_chains: 0,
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
        index: info.index,
        egress_ifindex: u32::try_from(selector.ifindex).ok().filter(|it| *it != 0),
    })
}
