//! Recognises the filters whose `mirred` action takes packets away from an interface.

use netlink_packet_core::{Nla, NlasIterator};
use netlink_packet_route::tc::{TcAttribute, TcMessage};

const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;
/// The offset of `eaction` in `struct tc_mirred`.
const EACTION_OFFSET: usize = 20;
const TCA_EGRESS_REDIR: u32 = 1;
const TCA_INGRESS_REDIR: u32 = 3;
/// An action is nested in a list and in the options, which the netlink library wraps once more for an unknown classifier.
const ACTION_DEPTH_MAX: u8 = 3;

pub(super) fn redirects_ip_packets(filter: &TcMessage) -> bool {
    let protocol: i32 = u16::from_be(filter.header.info as u16).into();
    matches!(protocol, libc::ETH_P_ALL | libc::ETH_P_IP | libc::ETH_P_IPV6 | libc::ETH_P_8021Q)
        && filter.attributes.iter().filter(|it| matches!(it, TcAttribute::Options(_))).any(|options| {
            let mut bytes: Vec<u8> = vec![0; options.value_len()];
            options.emit_value(&mut bytes);
            contains_redirect(&bytes, ACTION_DEPTH_MAX)
        })
}

/// Searches all attributes, because each classifier has another number for its list of actions.
fn contains_redirect(bytes: &[u8], depth: u8) -> bool {
    matches!(mirred_action(bytes), Some(TCA_EGRESS_REDIR | TCA_INGRESS_REDIR))
        || depth > 0 && attributes(bytes).any(|(_, value)| contains_redirect(value, depth - 1))
}

fn mirred_action(action: &[u8]) -> Option<u32> {
    let find =
        |bytes, wanted: u16| attributes(bytes).find_map(|(kind, value)| (kind == wanted).then_some(value));
    find(action, TCA_ACT_KIND).filter(|kind| *kind == b"mirred\0")?;
    let parameters: &[u8] = find(find(action, TCA_ACT_OPTIONS)?, TCA_MIRRED_PARMS)?;
    Some(u32::from_ne_bytes(*parameters.get(EACTION_OFFSET..)?.first_chunk()?))
}

fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    const HEADER_LEN: usize = 4;
    NlasIterator::new(bytes).map_while(Result::ok).filter_map(|it| {
        let (kind, length) = (it.kind(), usize::from(it.length()));
        Some((kind, it.into_inner().get(HEADER_LEN..length)?))
    })
}
