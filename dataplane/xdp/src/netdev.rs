//! Queries an interface's XDP features through the generic netlink family `netdev` (Linux 6.3).

use netlink_packet_core::{
    DecodeError, Emitable, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload, Nla, NlasIterator,
    ParseableParametrized, parse_u64,
};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_GENERIC};
use std::fmt::Debug;
use std::io;
use std::sync::OnceLock;

/// `NETDEV_CMD_DEV_GET` and its attributes, from <linux/netdev.h>.
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
/// `NETDEV_XDP_ACT_NDO_XMIT`: the interface can transmit XDP-redirected frames.
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 4;
/// `NETDEV_XDP_ACT_RX_SG`: the driver passes a frame that spans several buffers to XDP as one frame.
const NETDEV_XDP_ACT_RX_SG: u64 = 32;
/// `NETDEV_XDP_ACT_NDO_XMIT_SG`: the interface can transmit redirected frames that span several buffers.
const NETDEV_XDP_ACT_NDO_XMIT_SG: u64 = 64;

/// Returns whether the interface can currently transmit XDP-redirected frames, or `None` if the kernel cannot
/// report it.
pub(crate) fn supports_redirect_tx(ifindex: u32) -> io::Result<Option<bool>> {
    has_xdp_feature(ifindex, NETDEV_XDP_ACT_NDO_XMIT)
}

/// Returns true if the kernel reports that the interface's driver has multi-buffer XDP.
pub(crate) fn has_multi_buffer_xdp(ifindex: u32) -> bool {
    matches!(has_xdp_feature(ifindex, NETDEV_XDP_ACT_RX_SG), Ok(Some(true)))
}

/// Returns true if the kernel reports that the interface can currently transmit redirected multi-buffer frames.
pub(crate) fn supports_multi_buffer_tx(ifindex: u32) -> bool {
    matches!(has_xdp_feature(ifindex, NETDEV_XDP_ACT_NDO_XMIT_SG), Ok(Some(true)))
}

/// Returns the ID of the family, or `None` if the kernel lacks it. The family is built in, so its ID never changes.
fn family_id() -> io::Result<Option<u16>> {
    static ID: OnceLock<Option<u16>> = OnceLock::new();
    if let Some(id) = ID.get() {
        return Ok(*id);
    }
    let nlas = vec![GenlCtrlAttrs::FamilyName(Device::family_name().to_owned())];
    let id = match query(GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas })) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        reply => reply?.nlas.into_iter().find_map(|it| match it {
            GenlCtrlAttrs::FamilyId(id) => Some(id),
            _ => None,
        }),
    };
    Ok(*ID.get_or_init(|| id))
}

fn has_xdp_feature(ifindex: u32, feature: u64) -> io::Result<Option<bool>> {
    let Some(family) = family_id()? else { return Ok(None) };
    let mut request = GenlMessage::from_payload(Device { ifindex, xdp_features: 0 });
    request.set_resolved_family_id(family);
    Ok(Some(query(request)?.xdp_features & feature != 0))
}

fn query<F>(request: GenlMessage<F>) -> io::Result<F>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
    let reply = NetlinkMessage::<GenlMessage<F>>::deserialize(&socket.recv_from_full()?.0);
    match reply.map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(reply) => Ok(reply.payload),
        NetlinkPayload::Error(error) => Err(error.to_io()),
        _ => Err(io::Error::other("cannot parse the kernel's netlink reply")),
    }
}

/// A request for an interface, which sets `ifindex`, or the reply, which sets `xdp_features`.
#[derive(Debug)]
struct Device {
    ifindex: u32,
    xdp_features: u64,
}

impl GenlFamily for Device {
    fn family_name() -> &'static str {
        "netdev"
    }

    fn command(&self) -> u8 {
        NETDEV_CMD_DEV_GET
    }

    fn version(&self) -> u8 {
        1
    }
}

impl Nla for Device {
    fn kind(&self) -> u16 {
        NETDEV_A_DEV_IFINDEX
    }

    fn value_len(&self) -> usize {
        size_of::<u32>()
    }

    fn emit_value(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.ifindex.to_ne_bytes());
    }
}

impl ParseableParametrized<[u8], GenlHeader> for Device {
    fn parse_with_param(attributes: &[u8], _: GenlHeader) -> Result<Device, DecodeError> {
        let features =
            NlasIterator::new(attributes).flatten().find(|it| it.kind() == NETDEV_A_DEV_XDP_FEATURES);
        Ok(Device { ifindex: 0, xdp_features: parse_u64(features.ok_or("no XDP features")?.value())? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an attribute is read from the wrong offset, or a truncated reply causes a panic.
    #[test]
    fn reply_parsing_stays_in_bounds() {
        let reply = [[8, 0, 1, 0, 7, 0, 0, 0].as_slice(), &[12, 0, 3, 0, 0x17, 0, 0, 0, 0, 0, 0, 0]].concat();
        let parse =
            |bytes| Device::parse_with_param(bytes, GenlHeader { cmd: NETDEV_CMD_DEV_GET, version: 1 });
        assert_eq!(parse(&reply).unwrap().xdp_features, 0x17);
        for end in 0..reply.len() {
            assert!(parse(&reply[..end]).is_err(), "{end}");
        }
    }
}
