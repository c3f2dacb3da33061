//! Encodes IPFIX templates and flow records. Only IANA information elements are used, so that every collector
//! can read them.
//!
//! Each direction of a session is a separate record, because few collectors support the reverse elements of
//! RFC 5103.

use super::super::record::WallClockConverter;
use std::net::IpAddr;
use std::time::UNIX_EPOCH;
use tidegate_dataplane::addr::{Addr, ICMP_ECHO_PSEUDO_PORT, Mac, Tuple, is_icmp_query_port};
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};
use tidegate_dataplane::time::Now;

/// Maximum message size in bytes, which fits any IPv6 path without fragmentation (RFC 7011 section 10.3.3).
pub(super) const MESSAGE_BYTES_MAX: usize = 1_232;
/// Maximum number of bytes that one flow adds to a message: two records, each in its own set.
const BYTES_PER_FLOW_MAX: usize = 2 * (4 + 112);
const IPFIX_VERSION: u16 = 10;
const TEMPLATE_SET_ID: u16 = 2;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

/// The kind of event that a flow record reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlowEventKind {
    Created,
    Ended(EndReason),
    Refused,
}

/// An exported event: the end of a session, the creation of a NAT session, or a refused packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExportedFlow {
    kind: FlowEventKind,
    id: u64,
    /// The tuple at ingress. `nat_tuple` is the tuple after NAT, if any.
    tuple: Tuple,
    nat_tuple: Option<Tuple>,
    source_mac: Option<Mac>,
    ingress_and_egress_interfaces: [Option<PortId>; 2],
    /// The times of the flow's first and last packet.
    time_range_unix_ms: [u64; 2],
    event_unix_ms: u64,
    /// Counts for the original and reply directions.
    packets_by_direction: [u64; 2],
    bytes_by_direction: [u64; 2],
}

impl ExportedFlow {
    /// Converts an engine event. Returns `None` if events of that kind are not exported.
    pub(crate) fn from_event(event: &EngineEvent, clock: WallClockConverter) -> Option<ExportedFlow> {
        let to_unix_ms = |at: Now| {
            clock.to_system_time(at).duration_since(UNIX_EPOCH).map_or(0, |it| it.as_millis() as u64)
        };
        match event {
            EngineEvent::Session(e) => {
                // Collectors sum the counts, so report them only once, when the session ends.
                let (kind, packets_by_direction, bytes_by_direction) = match e.kind {
                    SessionEventKind::Created if e.nat_endpoints.is_some() => {
                        (FlowEventKind::Created, [0; 2], [0; 2])
                    }
                    SessionEventKind::Ended(reason) => (
                        FlowEventKind::Ended(flow_end_reason(reason, e.state)),
                        e.packets_by_direction,
                        e.bytes_by_direction,
                    ),
                    SessionEventKind::Created | SessionEventKind::StateChanged { .. } => return None,
                };
                let at_ms = to_unix_ms(e.occurred_at);
                Some(ExportedFlow {
                    kind,
                    id: flow_id(e.id),
                    tuple: e.tuple,
                    nat_tuple: e.nat_endpoints.map(|endpoints| endpoints.tuple(e.tuple.protocol)),
                    source_mac: e.source_mac,
                    ingress_and_egress_interfaces: e.ingress_and_egress_ports,
                    time_range_unix_ms: [e.created_at, e.last_packet_at]
                        .map(|at| at_ms.saturating_sub(e.occurred_at.ms_since(at))),
                    event_unix_ms: at_ms,
                    packets_by_direction,
                    bytes_by_direction,
                })
            }
            EngineEvent::Refused(e) => {
                let at_ms: u64 = to_unix_ms(e.refused_at);
                Some(ExportedFlow {
                    kind: FlowEventKind::Refused,
                    id: 0,
                    tuple: e.tuple,
                    nat_tuple: None,
                    source_mac: e.source_mac,
                    ingress_and_egress_interfaces: e.ingress_and_egress_ports,
                    time_range_unix_ms: [at_ms; 2],
                    event_unix_ms: at_ms,
                    packets_by_direction: [1, 0],
                    bytes_by_direction: [e.ip_len.into(), 0],
                })
            }
            _ => None,
        }
    }

    /// Returns the reply direction as a separate flow. Replies arrive with the translated tuple and leave
    /// with the original one.
    fn reply_direction_flow(&self) -> ExportedFlow {
        ExportedFlow {
            tuple: self.nat_tuple.unwrap_or(self.tuple).reversed(),
            nat_tuple: self.nat_tuple.map(|_| self.tuple.reversed()),
            ingress_and_egress_interfaces: [
                self.ingress_and_egress_interfaces[1],
                self.ingress_and_egress_interfaces[0],
            ],
            packets_by_direction: [self.packets_by_direction[1], 0],
            bytes_by_direction: [self.bytes_by_direction[1], 0],
            ..*self
        }
    }
}

/// Returns why the flow ended, given why its session was removed. The session of a closed or reset TCP
/// connection normally stays in the table until a timeout, but the timeout is not what ended the flow.
fn flow_end_reason(removal_reason: EndReason, last_state: State) -> EndReason {
    match (removal_reason, last_state) {
        (EndReason::Aged, State::TimeWait | State::Closed) => EndReason::Closed,
        (EndReason::Aged, State::Reset) => EndReason::Reset,
        _ => removal_reason,
    }
}

/// Packs a session ID into 64 bits, identically on all nodes: the low bits of the origin node and of the
/// creation second, and the session number.
fn flow_id(id: SessionId) -> u64 {
    u64::from(id.origin_node as u8) << 56 | (id.created_unix_s() & 0xf_ffff) << 36 | id.serial_number()
}

/// IPFIX information elements, with their IANA IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
enum InformationElement {
    OctetDeltaCount = 1,
    PacketDeltaCount = 2,
    ProtocolIdentifier = 4,
    SourceTransportPort = 7,
    SourceIpv4Address = 8,
    IngressInterface = 10,
    DestinationTransportPort = 11,
    DestinationIpv4Address = 12,
    EgressInterface = 14,
    SourceIpv6Address = 27,
    DestinationIpv6Address = 28,
    SourceMacAddress = 56,
    FlowEndReason = 136,
    FlowId = 148,
    FlowStartMilliseconds = 152,
    FlowEndMilliseconds = 153,
    PostNatSourceIpv4Address = 225,
    PostNatDestinationIpv4Address = 226,
    PostNaptSourceTransportPort = 227,
    PostNaptDestinationTransportPort = 228,
    NatEvent = 230,
    FirewallEvent = 233,
    PostNatSourceIpv6Address = 281,
    PostNatDestinationIpv6Address = 282,
    ObservationTimeMilliseconds = 323,
}
use InformationElement::*;

/// An information element and its length in bytes.
type FieldSpecifier = (InformationElement, usize);

const COMMON_FIELDS: &[FieldSpecifier] = &[
    (FlowStartMilliseconds, 8),
    (FlowEndMilliseconds, 8),
    (FlowId, 8),
    (ProtocolIdentifier, 1),
    (SourceTransportPort, 2),
    (DestinationTransportPort, 2),
    (IngressInterface, 4),
    (EgressInterface, 4),
    (PacketDeltaCount, 8),
    (OctetDeltaCount, 8),
    (FlowEndReason, 1),
];
const IPV4_FIELDS: &[FieldSpecifier] = &[(SourceIpv4Address, 4), (DestinationIpv4Address, 4)];
const IPV6_FIELDS: &[FieldSpecifier] = &[(SourceIpv6Address, 16), (DestinationIpv6Address, 16)];
const NAT_FIELDS: &[FieldSpecifier] = &[
    (PostNatSourceIpv4Address, 4),
    (PostNatDestinationIpv4Address, 4),
    (PostNaptSourceTransportPort, 2),
    (PostNaptDestinationTransportPort, 2),
];
const NAT_TO_IPV6_FIELDS: &[FieldSpecifier] = &[
    (PostNatSourceIpv6Address, 16),
    (PostNatDestinationIpv6Address, 16),
    (PostNaptSourceTransportPort, 2),
    (PostNaptDestinationTransportPort, 2),
];
/// nfdump dates every record by this field.
const TIME_FIELDS: &[FieldSpecifier] = &[(ObservationTimeMilliseconds, 8)];
const EVENT_FIELDS: &[FieldSpecifier] = &[(FirewallEvent, 1)];
const MAC_FIELDS: &[FieldSpecifier] = &[(SourceMacAddress, 6)];

/// The templates, with IDs from 256: three for the original direction, then three for replies, then the two of
/// NAT64, then the four original directions with a MAC address. Reply templates have no event fields, so that each
/// event is reported only once. A template never changes, because a collector keeps it through an upgrade.
const TEMPLATES: [&[&[FieldSpecifier]]; 12] = [
    &[COMMON_FIELDS, IPV4_FIELDS, TIME_FIELDS, EVENT_FIELDS],
    &[COMMON_FIELDS, IPV6_FIELDS, TIME_FIELDS, EVENT_FIELDS],
    &[COMMON_FIELDS, IPV4_FIELDS, NAT_FIELDS, TIME_FIELDS, EVENT_FIELDS, &[(NatEvent, 1)]],
    &[COMMON_FIELDS, IPV4_FIELDS, TIME_FIELDS],
    &[COMMON_FIELDS, IPV6_FIELDS, TIME_FIELDS],
    &[COMMON_FIELDS, IPV4_FIELDS, NAT_FIELDS, TIME_FIELDS],
    &[COMMON_FIELDS, IPV6_FIELDS, NAT_FIELDS, TIME_FIELDS, EVENT_FIELDS, &[(NatEvent, 1)]],
    &[COMMON_FIELDS, IPV4_FIELDS, NAT_TO_IPV6_FIELDS, TIME_FIELDS],
    &[COMMON_FIELDS, IPV4_FIELDS, TIME_FIELDS, EVENT_FIELDS, MAC_FIELDS],
    &[COMMON_FIELDS, IPV6_FIELDS, TIME_FIELDS, EVENT_FIELDS, MAC_FIELDS],
    &[COMMON_FIELDS, IPV4_FIELDS, NAT_FIELDS, TIME_FIELDS, EVENT_FIELDS, &[(NatEvent, 1)], MAC_FIELDS],
    &[COMMON_FIELDS, IPV6_FIELDS, NAT_FIELDS, TIME_FIELDS, EVENT_FIELDS, &[(NatEvent, 1)], MAC_FIELDS],
];
const FIRST_TEMPLATE_ID: u16 = 256;

fn template_fields(template: usize) -> impl Iterator<Item = FieldSpecifier> {
    TEMPLATES[template].iter().copied().flatten().copied()
}

/// Encodes the messages for one collector.
pub(super) struct IpfixMessageEncoder {
    observation_domain: u32,
    /// Number of data records exported so far. The collector uses it to detect loss.
    sequence_number: u32,
}

impl IpfixMessageEncoder {
    pub(super) fn new(observation_domain: u32) -> IpfixMessageEncoder {
        IpfixMessageEncoder { observation_domain, sequence_number: 0 }
    }

    /// Builds a message that contains all templates.
    pub(super) fn encode_templates(&self, now_unix_s: u32) -> Vec<u8> {
        let mut message = self.start_message(now_unix_s);
        for template in 0..TEMPLATES.len() {
            let header = [FIRST_TEMPLATE_ID + template as u16, template_fields(template).count() as u16];
            let specifiers =
                template_fields(template).flat_map(|(element, length)| [element as u16, length as u16]);
            message
                .add_record(TEMPLATE_SET_ID, header.into_iter().chain(specifiers).flat_map(u16::to_be_bytes));
        }
        message.bytes
    }

    /// Builds a message from as many of `flows` as fit. Returns the message and the number of flows consumed.
    pub(super) fn encode_flows(
        &mut self,
        flows: &[ExportedFlow],
        now_unix_s: u32,
        ifindex: impl Fn(PortId) -> Option<u32>,
    ) -> (Vec<u8>, usize) {
        let (mut message, mut count) = (self.start_message(now_unix_s), 0);
        while let Some(flow) =
            flows.get(count).filter(|_| message.bytes.len() + BYTES_PER_FLOW_MAX <= MESSAGE_BYTES_MAX)
        {
            let [plain_template, mac_template, reply_template]: [usize; 3] =
                match (flow.tuple.src.is_v4(), flow.nat_tuple) {
                    (true, None) => [0, 8, 3],
                    (false, None) => [1, 9, 4],
                    (true, Some(_)) => [2, 10, 5],
                    (false, Some(_)) => [6, 11, 7],
                };
            let original_template = if flow.source_mac.is_some() { mac_template } else { plain_template };
            let reply_record =
                (flow.packets_by_direction[1] > 0).then(|| (reply_template, flow.reply_direction_flow()));
            for (template, flow) in [(original_template, *flow)].into_iter().chain(reply_record) {
                let record = template_fields(template).flat_map(|(element, length)| {
                    element_value(element, &flow, &ifindex).to_be_bytes().into_iter().skip(16 - length)
                });
                message.add_record(FIRST_TEMPLATE_ID + template as u16, record);
                self.sequence_number = self.sequence_number.wrapping_add(1);
            }
            count += 1;
        }
        (message.bytes, count)
    }

    /// Starts a message with its header (RFC 7011 section 3.1).
    fn start_message(&self, now_unix_s: u32) -> IpfixMessageBuilder {
        let mut bytes = Vec::with_capacity(MESSAGE_BYTES_MAX);
        bytes.extend([IPFIX_VERSION, 0].into_iter().flat_map(u16::to_be_bytes));
        bytes.extend(
            [now_unix_s, self.sequence_number, self.observation_domain]
                .into_iter()
                .flat_map(u32::to_be_bytes),
        );
        IpfixMessageBuilder { bytes, current_set_id_and_offset: None }
    }
}

/// A message under construction. Its length fields are updated after each record.
struct IpfixMessageBuilder {
    bytes: Vec<u8>,
    /// The ID and byte offset of the last set.
    current_set_id_and_offset: Option<(u16, usize)>,
}

impl IpfixMessageBuilder {
    fn add_record(&mut self, set_id: u16, record: impl Iterator<Item = u8>) {
        let set_offset = match self.current_set_id_and_offset {
            Some((last, set_offset)) if last == set_id => set_offset,
            _ => {
                self.bytes.extend([set_id, 0].into_iter().flat_map(u16::to_be_bytes));
                self.bytes.len() - 4
            }
        };
        self.current_set_id_and_offset = Some((set_id, set_offset));
        self.bytes.extend(record);
        for from in [0, set_offset] {
            let length = (self.bytes.len() - from) as u16;
            self.bytes[from + 2..from + 4].copy_from_slice(&length.to_be_bytes());
        }
    }
}

fn element_value(
    element: InformationElement,
    flow: &ExportedFlow,
    ifindex: impl Fn(PortId) -> Option<u32>,
) -> u128 {
    let post_nat = flow.nat_tuple.unwrap_or(flow.tuple);
    let address = |address: Addr| match address.to_ip() {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    };
    let interface = |port: Option<PortId>| port.and_then(&ifindex).unwrap_or(0).into();
    match (element, flow.kind) {
        (OctetDeltaCount, _) => flow.bytes_by_direction[0].into(),
        (PacketDeltaCount, _) => flow.packets_by_direction[0].into(),
        (ProtocolIdentifier, _) => flow.tuple.protocol.into(),
        (SourceIpv4Address | SourceIpv6Address, _) => address(flow.tuple.src),
        (DestinationIpv4Address | DestinationIpv6Address, _) => address(flow.tuple.dst),
        (SourceTransportPort, _) => exported_transport_ports(&flow.tuple)[0].into(),
        (DestinationTransportPort, _) => exported_transport_ports(&flow.tuple)[1].into(),
        (PostNatSourceIpv4Address | PostNatSourceIpv6Address, _) => address(post_nat.src),
        (PostNatDestinationIpv4Address | PostNatDestinationIpv6Address, _) => address(post_nat.dst),
        (PostNaptSourceTransportPort, _) => exported_transport_ports(&post_nat)[0].into(),
        (PostNaptDestinationTransportPort, _) => exported_transport_ports(&post_nat)[1].into(),
        (IngressInterface, _) => interface(flow.ingress_and_egress_interfaces[0]),
        (EgressInterface, _) => interface(flow.ingress_and_egress_interfaces[1]),
        (SourceMacAddress, _) => {
            flow.source_mac.unwrap_or_default().0.into_iter().fold(0, |sum, byte| sum << 8 | u128::from(byte))
        }
        (FlowId, _) => flow.id.into(),
        (FlowStartMilliseconds, _) => flow.time_range_unix_ms[0].into(),
        (FlowEndMilliseconds, _) => flow.time_range_unix_ms[1].into(),
        (ObservationTimeMilliseconds, _) => flow.event_unix_ms.into(),
        // The values are 1 for idle timeout, 3 for end of flow detected, and 4 for forced end.
        (FlowEndReason, FlowEventKind::Ended(EndReason::Aged)) => 1,
        (
            FlowEndReason,
            FlowEventKind::Ended(EndReason::Closed | EndReason::Reset | EndReason::Superseded),
        ) => 3,
        (FlowEndReason, FlowEventKind::Ended(_) | FlowEventKind::Refused) => 4,
        (FlowEndReason, FlowEventKind::Created) => 0,
        (FirewallEvent, FlowEventKind::Created) => 1,
        (FirewallEvent, FlowEventKind::Ended(_)) => 2,
        (FirewallEvent, FlowEventKind::Refused) => 3,
        // Session create and delete, for NAT44 and for NAT64 (RFC 8158 section 4.3).
        (NatEvent, kind) => match (flow.tuple.src.is_v4(), kind == FlowEventKind::Created) {
            (true, true) => 4,
            (true, false) => 5,
            (false, true) => 6,
            (false, false) => 7,
        },
    }
}

/// Returns the source and destination ports. For an ICMP query or its reply, returns the identifier and the
/// ICMP type times 256, as collectors expect.
fn exported_transport_ports(tuple: &Tuple) -> [u16; 2] {
    let Tuple { protocol, src_port, dst_port, .. } = *tuple;
    let query_type = |port: u16| match (port, protocol) {
        (ICMP_ECHO_PSEUDO_PORT, ICMP) => 8,
        (ICMP_ECHO_PSEUDO_PORT, ICMPV6) => 128,
        _ => port & 0xff,
    };
    if is_icmp_query_port(protocol, dst_port) {
        [src_port, query_type(dst_port) << 8]
    } else if is_icmp_query_port(protocol, src_port) {
        // The reply type is the query type plus one, except for the IPv4 echo reply.
        let reply_type =
            if (src_port, protocol) == (ICMP_ECHO_PSEUDO_PORT, ICMP) { 0 } else { query_type(src_port) + 1 };
        [dst_port, reply_type << 8]
    } else {
        [src_port, dst_port]
    }
}
