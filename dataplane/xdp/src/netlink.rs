//! The synchronous rtnetlink requests needed to open an interface: listing interfaces and addresses, creating
//! veth pairs, and querying and attaching XDP programs.
//!
//! A program attached through netlink belongs to the interface, not to a file descriptor, so it outlives the
//! process. aya attaches programs with a bpf_link, which does not.

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload, Nla, Parseable, ParseableParametrized,
};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BondAdInfo, BondAllPortActive, BondMode, BondPortState, In6AddrGenMode,
    InfoBond, InfoBondPort, InfoData, InfoKind, InfoPortData, InfoVeth, InfoVlan, LinkAttribute,
    LinkExtentMask, LinkFlags, LinkHeader, LinkInfo, LinkLayerType, LinkMessage, LinkMessageBuffer, LinkXdp,
    MiiStatus, Stats64, VlanProtocol, XdpAttached,
};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The mode in which an XDP program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XdpMode {
    /// Native XDP, which runs in the driver and is fast.
    Driver,
    /// Generic XDP, which Tidegate does not use.
    Generic,
}

const XDP_FLAGS_DRV_MODE: u32 = 1 << 2;

/// An attached XDP program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttachedProgram {
    /// The kernel's id of the program.
    pub(crate) id: u32,
    /// `None` if the program is offloaded to hardware, or if programs are attached in several modes.
    pub(crate) mode: Option<XdpMode>,
}

/// The parent and VLAN id of a VLAN interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vlan {
    /// The ifindex of the interface that carries the tagged frames.
    pub parent_ifindex: u32,
    /// The VLAN id, from 1 to 4094.
    pub id: u16,
}

/// The settings of a bond that decide which members carry traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BondSettings {
    pub(crate) is_active_backup_or_lacp: bool,
    /// The `all_slaves_active` option: frames from inactive members are delivered too.
    pub(crate) all_members_receive: bool,
    /// The id of the active 802.3ad aggregator.
    pub(crate) active_aggregator: Option<u16>,
}

/// The bonding driver's view of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BondMemberAttributes {
    /// False for a backup member.
    pub(crate) is_active: bool,
    pub(crate) is_mii_up: bool,
    /// The id of the member's 802.3ad aggregator.
    pub(crate) aggregator: Option<u16>,
}

/// An interface as the kernel describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KernelInterface {
    pub(crate) ifindex: u32,
    pub(crate) name: String,
    pub(crate) alias: String,
    pub(crate) mac: Option<[u8; 6]>,
    pub(crate) mtu: u32,
    pub(crate) is_admin_up: bool,
    pub(crate) has_carrier: bool,
    pub(crate) carrier_changes: u32,
    pub(crate) tx_dropped: u64,
    pub(crate) has_qdisc: bool,
    pub(crate) is_ethernet: bool,
    pub(crate) is_loopback: bool,
    pub(crate) kind: Option<String>,
    /// Set only for an 802.1Q VLAN interface whose parent is in this network namespace.
    pub(crate) vlan: Option<Vlan>,
    pub(crate) num_rx_queues: u32,
    pub(crate) xdp: Option<AttachedProgram>,
    /// The ifindex of the bond, bridge or VRF that this interface belongs to.
    pub(crate) master: Option<u32>,
    /// Set only for a bond.
    pub(crate) bond: Option<BondSettings>,
    /// Set only for a member of a bond.
    pub(crate) bond_member: Option<BondMemberAttributes>,
}

/// Returns all interfaces in this network namespace.
pub(crate) fn list_links() -> io::Result<Vec<KernelInterface>> {
    dump_links(LinkMessage::default())
}

/// Returns the members of the bond with this ifindex.
pub(crate) fn list_bond_members(ifindex: u32) -> io::Result<Vec<KernelInterface>> {
    Ok(list_members(ifindex)?.into_iter().filter(|link| link.bond_member.is_some()).collect())
}

/// Returns true if the interface has a root qdisc, or is a bridge or bond with such a member.
pub(crate) fn transmits_through_qdisc(ifindex: u32) -> bool {
    get_link(ifindex).ok().flatten().is_some_and(|link| {
        link.has_qdisc
            || matches!(link.kind.as_deref(), Some("bridge" | "bond"))
                && list_members(ifindex).is_ok_and(|members| members.iter().any(|it| it.has_qdisc))
    })
}

fn list_members(ifindex: u32) -> io::Result<Vec<KernelInterface>> {
    let mut filter: LinkMessage = LinkMessage::default();
    filter.attributes.push(LinkAttribute::Controller(ifindex));
    let mut links: Vec<KernelInterface> = dump_links(filter)?;
    links.retain(|link| link.master == Some(ifindex));
    Ok(links)
}

fn dump_links(mut filter: LinkMessage) -> io::Result<Vec<KernelInterface>> {
    // Without a mask, the kernel silently ends the dump at a link that exceeds a page. This mask adds nothing to a link.
    filter.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::Mrp]));
    let replies: Vec<Message> = send_request(Message::GetLink(filter), NLM_F_DUMP)?;
    Ok(replies
        .into_iter()
        .filter_map(|m| match m {
            Message::NewLink(link) => Some(parse_link(&link)),
            _ => None,
        })
        .collect())
}

/// Returns the interface with this ifindex, or `None` if it does not exist.
pub(crate) fn get_link(ifindex: u32) -> io::Result<Option<KernelInterface>> {
    let mut query = LinkMessage::default();
    query.header.index = ifindex;
    match send_request(Message::GetLink(query), 0) {
        Ok(replies) => Ok(replies.into_iter().find_map(|m| match m {
            Message::NewLink(link) => Some(parse_link(&link)),
            _ => None,
        })),
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Returns all IP addresses in this network namespace, each with the ifindex of its interface.
pub(crate) fn list_addresses() -> io::Result<Vec<(u32, IpAddr)>> {
    let replies = send_request(Message::GetAddress(AddressMessage::default()), NLM_F_DUMP)?;
    Ok(replies
        .into_iter()
        .filter_map(|m| match m {
            Message::NewAddress(a) => {
                let find = |local: bool| {
                    a.attributes.iter().find_map(|attribute| match attribute {
                        AddressAttribute::Local(ip) if local => Some(*ip),
                        AddressAttribute::Address(ip) if !local => Some(*ip),
                        _ => None,
                    })
                };
                find(true).or_else(|| find(false)).map(|ip| (a.header.index, ip))
            }
            _ => None,
        })
        .collect())
}

/// Attaches a program in native mode, and atomically replaces any native program. If `program` is `None`,
/// detaches the native program.
pub(crate) fn set_xdp_program(ifindex: u32, program: Option<BorrowedFd<'_>>) -> Result<(), NetlinkError> {
    let mut message = LinkMessage::default();
    message.header.index = ifindex;
    let fd = program.map_or(-1, |fd| fd.as_raw_fd());
    message.attributes.push(LinkAttribute::Xdp(vec![LinkXdp::Fd(fd), LinkXdp::Flags(XDP_FLAGS_DRV_MODE)]));
    send_request_with_ext_ack(Message::SetLink(message), NLM_F_ACK).map(drop)
}

/// Creates a veth pair with the given names and brings both ends up, without addresses.
pub(crate) fn create_veth_pair(names: [&str; 2], mtu: u32, queues: u32) -> io::Result<()> {
    let [mut first, second] = names.map(|name| {
        let mut end = LinkMessage::default();
        end.attributes = vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::NumTxQueues(queues),
            LinkAttribute::NumRxQueues(queues),
        ];
        end
    });
    let peer = LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(second)));
    first.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth), peer]));
    send_request(Message::NewLink(first), NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?;
    // Neither end can be brought up until both exist.
    for name in names {
        let mut end = LinkMessage::default();
        end.attributes.push(LinkAttribute::IfName(name.to_owned()));
        let mut without_address: LinkMessage = end.clone();
        let mode = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        without_address.attributes.push(LinkAttribute::AfSpecUnspec(vec![mode]));
        // This fails on a kernel without IPv6.
        let _ = send_request(Message::SetLink(without_address), NLM_F_ACK);
        (end.header.flags, end.header.change_mask) = (LinkFlags::Up, LinkFlags::Up | LinkFlags::Multicast);
        send_request(Message::SetLink(end), NLM_F_ACK)?;
    }
    Ok(())
}

pub(crate) fn set_mtu(ifindex: u32, mtu: u32) -> io::Result<()> {
    let mut message = LinkMessage::default();
    message.header.index = ifindex;
    message.attributes.push(LinkAttribute::Mtu(mtu));
    send_request(Message::SetLink(message), NLM_F_ACK).map(drop)
}

/// Deletes an interface, which must be one that Tidegate created. It is identified by name, because its
/// ifindex may have been reused.
pub(crate) fn delete_link(name: &str) -> io::Result<()> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    send_request(Message::DelLink(message), NLM_F_ACK).map(drop)
}

/// Decodes the payload of `RTM_NEWLINK`, without the large attributes that [`parse_link`] does not need. The library
/// formats each of their bytes for an error message, even if there is no error.
fn decode_link(payload: &[u8]) -> Option<LinkMessage> {
    /// The position of `tx_dropped` in `struct rtnl_link_stats64`.
    const TX_DROPPED_OFFSET: usize = 7 * size_of::<u64>();
    let buffer = LinkMessageBuffer::new_checked(&payload).ok()?;
    let mut link: LinkMessage = LinkMessage::default();
    link.header = LinkHeader::parse(&buffer).ok()?;
    for attribute in buffer.attributes() {
        let attribute = attribute.ok()?;
        link.attributes.push(match attribute.kind() {
            libc::IFLA_AF_SPEC | libc::IFLA_STATS | libc::IFLA_MAP => continue,
            libc::IFLA_STATS64 => {
                let mut stats: Stats64 = Stats64::default();
                stats.tx_dropped =
                    u64::from_ne_bytes(*attribute.value().get(TX_DROPPED_OFFSET..)?.first_chunk()?);
                LinkAttribute::Stats64(stats)
            }
            _ => LinkAttribute::parse_with_param(&attribute, link.header.interface_family).ok()?,
        });
    }
    Some(link)
}

fn parse_link(message: &LinkMessage) -> KernelInterface {
    let mut link = KernelInterface {
        ifindex: message.header.index,
        name: String::new(),
        alias: String::new(),
        mac: None,
        mtu: 0,
        is_admin_up: message.header.flags.contains(LinkFlags::Up),
        has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
        carrier_changes: 0,
        tx_dropped: 0,
        has_qdisc: false,
        is_ethernet: message.header.link_layer_type == LinkLayerType::Ether,
        is_loopback: message.header.flags.contains(LinkFlags::Loopback),
        kind: None,
        vlan: None,
        num_rx_queues: 1,
        xdp: None,
        master: None,
        bond: None,
        bond_member: None,
    };
    let (mut parent, mut in_other_namespace, mut id) = (None, false, None);
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::IfAlias(alias) => link.alias.clone_from(alias),
            LinkAttribute::Address(bytes) => link.mac = bytes.as_slice().try_into().ok(),
            LinkAttribute::Qdisc(kind) => link.has_qdisc = !matches!(kind.as_str(), "noqueue" | "noop"),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::CarrierChanges(n) => link.carrier_changes = *n,
            LinkAttribute::Stats64(stats) => link.tx_dropped = stats.tx_dropped,
            LinkAttribute::NumRxQueues(n) => link.num_rx_queues = *n,
            LinkAttribute::LinkInfo(infos) => {
                link.kind = infos.iter().find_map(|i| match i {
                    LinkInfo::Kind(InfoKind::Veth) => Some("veth".to_owned()),
                    LinkInfo::Kind(kind) => Some(kind.to_string()),
                    _ => None,
                });
                id = infos.iter().find_map(vlan_id);
                link.bond = infos.iter().find_map(parse_bond_settings);
                link.bond_member = infos.iter().find_map(parse_bond_member);
            }
            LinkAttribute::Controller(index) => link.master = Some(*index),
            LinkAttribute::Link(index) => parent = Some(*index),
            LinkAttribute::LinkNetNsId(_) => in_other_namespace = true,
            LinkAttribute::Xdp(xdp) => link.xdp = parse_attached_program(xdp),
            _ => {}
        }
    }
    link.vlan = parent
        .filter(|_| !in_other_namespace)
        .zip(id)
        .map(|(parent_ifindex, id)| Vlan { parent_ifindex, id });
    link
}

fn vlan_id(info: &LinkInfo) -> Option<u16> {
    let LinkInfo::Data(InfoData::Vlan(attributes)) = info else { return None };
    let is_other_protocol =
        |attribute: &InfoVlan| matches!(attribute, InfoVlan::Protocol(p) if *p != VlanProtocol::Ieee8021Q);
    if attributes.iter().any(is_other_protocol) {
        return None;
    }
    attributes.iter().find_map(|attribute| if let InfoVlan::Id(id) = attribute { Some(*id) } else { None })
}

fn parse_bond_settings(info: &LinkInfo) -> Option<BondSettings> {
    let LinkInfo::Data(InfoData::Bond(attributes)) = info else { return None };
    let mut bond: BondSettings = BondSettings::default();
    for attribute in attributes {
        match attribute {
            InfoBond::Mode(BondMode::ActiveBackup | BondMode::Ieee8023Ad) => {
                bond.is_active_backup_or_lacp = true;
            }
            InfoBond::AllPortsActive(BondAllPortActive::Delivered) => bond.all_members_receive = true,
            InfoBond::AdInfo(lacp) => {
                bond.active_aggregator = lacp
                    .iter()
                    .find_map(|it| if let BondAdInfo::Aggregator(id) = it { Some(*id) } else { None });
            }
            _ => {}
        }
    }
    Some(bond)
}

fn parse_bond_member(info: &LinkInfo) -> Option<BondMemberAttributes> {
    const IFLA_BOND_SLAVE_AD_AGGREGATOR_ID: u16 = 6;
    let LinkInfo::PortData(InfoPortData::BondPort(attributes)) = info else { return None };
    let mut member: BondMemberAttributes = BondMemberAttributes::default();
    for attribute in attributes {
        match attribute {
            InfoBondPort::BondPortState(BondPortState::Active) => member.is_active = true,
            InfoBondPort::MiiStatus(MiiStatus::Up) => member.is_mii_up = true,
            InfoBondPort::Other(other)
                if other.kind() == IFLA_BOND_SLAVE_AD_AGGREGATOR_ID && other.value_len() == 2 =>
            {
                let mut id: [u8; 2] = [0; 2];
                other.emit_value(&mut id);
                member.aggregator = Some(u16::from_ne_bytes(id));
            }
            _ => {}
        }
    }
    Some(member)
}

fn parse_attached_program(xdp: &[LinkXdp]) -> Option<AttachedProgram> {
    let mut mode = None;
    let mut ids = [None; 4];
    for attribute in xdp {
        match attribute {
            LinkXdp::Attached(XdpAttached::None) => return None,
            LinkXdp::Attached(XdpAttached::Driver) => mode = Some(XdpMode::Driver),
            LinkXdp::Attached(XdpAttached::SocketBuffer) => mode = Some(XdpMode::Generic),
            LinkXdp::ProgId(id) => ids[0] = Some(*id),
            LinkXdp::DrvProgId(id) => ids[1] = Some(*id),
            LinkXdp::SkbProgId(id) => ids[2] = Some(*id),
            LinkXdp::HwProgId(id) => ids[3] = Some(*id),
            _ => {}
        }
    }
    ids.into_iter().flatten().next().map(|id| AttachedProgram { id, mode })
}

/// An error from a netlink request.
#[derive(Debug)]
pub(crate) struct NetlinkError {
    pub(crate) error: io::Error,
    /// The extended ACK message from the kernel or driver, if any.
    pub(crate) ext_ack_message: Option<String>,
}

impl From<io::Error> for NetlinkError {
    fn from(error: io::Error) -> Self {
        NetlinkError { error, ext_ack_message: None }
    }
}

impl From<NetlinkError> for io::Error {
    fn from(netlink_error: NetlinkError) -> Self {
        netlink_error.error
    }
}

/// Extracts the extended ACK text (`NLMSGERR_ATTR_MSG`) from a netlink error, in which it follows the echoed
/// request.
fn parse_ext_ack_message(error: &[u8]) -> Option<String> {
    const NLM_F_CAPPED: u16 = 0x100;
    const NLM_F_ACK_TLVS: u16 = 0x200;
    const NLMSGERR_ATTR_MSG: u16 = 1;
    let flags = u16::from_ne_bytes(*error.get(6..)?.first_chunk()?);
    let echoed_len = u32::from_ne_bytes(*error.get(20..)?.first_chunk()?) as usize;
    let mut rest =
        error.get(20 + if flags & NLM_F_CAPPED == 0 { echoed_len.next_multiple_of(4) } else { 16 }..)?;
    if flags & NLM_F_ACK_TLVS == 0 {
        return None;
    }
    loop {
        let [a, b, c, d] = *rest.first_chunk()?;
        let (len, kind) = (usize::from(u16::from_ne_bytes([a, b])), u16::from_ne_bytes([c, d]));
        if kind == NLMSGERR_ATTR_MSG {
            let text = String::from_utf8_lossy(rest.get(4..len)?);
            return Some(text.trim_end_matches('\0').to_owned());
        }
        rest = rest.get(len.max(4).next_multiple_of(4)..)?;
    }
}

pub(crate) fn send_request(message: Message, flags: u16) -> io::Result<Vec<Message>> {
    Ok(send_request_with_ext_ack(message, flags)?)
}

/// Sends one request and collects the replies.
fn send_request_with_ext_ack(message: Message, flags: u16) -> Result<Vec<Message>, NetlinkError> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.set_ext_ack(true)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let is_dump = flags & NLM_F_DUMP == NLM_F_DUMP;
    let expects_ack = flags & NLM_F_ACK != 0;
    let mut packet = NetlinkMessage::from(message);
    packet.header.flags = NLM_F_REQUEST | flags;
    packet.header.sequence_number = 1;
    packet.finalize();
    let mut buffer = vec![0; packet.header.length as usize];
    packet.serialize(&mut buffer);
    socket.send(&buffer, 0)?;

    let mut replies = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while rest.len() >= 16 {
            let len = u32::from_ne_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
            if len < 16 || len > rest.len() {
                break;
            }
            // In a dump, skip a message that cannot be parsed, because it may come from a newer kernel.
            match parse_payload(&rest[..len]) {
                Some(NetlinkPayload::Done(_)) => return Ok(replies),
                Some(NetlinkPayload::Error(e)) => {
                    return match e.code {
                        None => Ok(replies),
                        Some(_) => {
                            let error = io::Error::from_raw_os_error(e.raw_code().abs());
                            Err(NetlinkError { error, ext_ack_message: parse_ext_ack_message(&rest[..len]) })
                        }
                    };
                }
                Some(NetlinkPayload::InnerMessage(inner)) => {
                    replies.push(inner);
                    if !is_dump && !expects_ack {
                        return Ok(replies);
                    }
                }
                Some(_) => {}
                None if !is_dump => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "cannot parse the kernel's netlink reply",
                    )
                    .into());
                }
                None => {}
            }
            rest = &rest[len.next_multiple_of(4).min(rest.len())..];
        }
    }
}

fn parse_payload(bytes: &[u8]) -> Option<NetlinkPayload<Message>> {
    let buffer = NetlinkBuffer::new_checked(bytes).ok()?;
    if buffer.message_type() == libc::RTM_NEWLINK {
        return Some(NetlinkPayload::InnerMessage(Message::NewLink(decode_link(buffer.payload())?)));
    }
    NetlinkMessage::<Message>::deserialize(bytes).ok().map(|m| m.payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netlink_packet_core::Emitable;

    // Fails if the extended ACK text is not found after the full echoed request, or after its header if the
    // echo is capped.
    #[test]
    fn ext_ack_is_found_after_echoed_request() {
        let echoed_len = 20u32.to_ne_bytes();
        let attributes = [&[8, 0, 2, 0, 1, 0, 0, 0, 9, 0, 1, 0][..], b"half\0\0\0\0"].concat();
        for (flags, rest) in [(0x200u16, 20), (0x300, 16)] {
            let flags = flags.to_ne_bytes();
            let header =
                [0, 0, 0, 0, 2, 0, flags[0], flags[1], 0, 0, 0, 0, 0, 0, 0, 0, 0xea, 0xff, 0xff, 0xff];
            let message = [&header[..], &echoed_len, &vec![0; rest - 4], &attributes].concat();
            assert_eq!(parse_ext_ack_message(&message).as_deref(), Some("half"));
            assert_eq!(parse_ext_ack_message(&message[..30]), None);
        }
    }

    // Fails if the counter is read from another position than the library's, or if other attributes get lost.
    #[test]
    fn link_keeps_its_transmit_drops() {
        let (mut link, mut stats) = (LinkMessage::default(), Stats64::default());
        (stats.rx_dropped, stats.tx_dropped, stats.multicast) = (1, 2, 3);
        link.attributes = vec![LinkAttribute::Stats64(stats), LinkAttribute::Mtu(1400)];
        let mut payload = vec![0; link.buffer_len()];
        link.emit(&mut payload);
        let parsed = parse_link(&decode_link(&payload).unwrap());
        assert_eq!((parsed.tx_dropped, parsed.mtu), (2, 1400));
    }

    // Fails if interfaces or addresses cannot be listed. Needs no privileges.
    #[test]
    fn loopback_is_listed() {
        let links = list_links().unwrap();
        let lo = links.iter().find(|l| l.name == "lo").expect("every namespace has lo");
        assert!(lo.is_loopback && !lo.is_ethernet);
        assert_eq!(get_link(lo.ifindex).unwrap().unwrap().name, "lo");
        assert!(get_link(0x7fff_fff0).unwrap().is_none());
        assert!(list_addresses().is_ok());
    }
}
