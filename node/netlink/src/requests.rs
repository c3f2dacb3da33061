//! Helpers for the modules that send requests to the kernel.

use crate::error::MirrorError;
use futures::TryStreamExt;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{LinkExtentMask, LinkMessage};
use rtnetlink::packet_route::route::RouteAddress;
use std::net::IpAddr;
use tokio::task::JoinSet;

/// Locally generated packets match this input interface.
pub(super) const LOCAL_INPUT_INTERFACE: &str = "lo";

/// Opens a netlink connection, which ends when the returned set is dropped.
pub(super) fn connect() -> std::io::Result<(Handle, JoinSet<()>)> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    let mut tasks: JoinSet<()> = JoinSet::new();
    tasks.spawn(connection);
    Ok((handle, tasks))
}

pub(super) fn to_io_error(error: MirrorError) -> std::io::Error {
    match error {
        MirrorError::Read(rtnetlink::Error::NetlinkError(error)) => error.to_io(),
        other => std::io::Error::other(other.to_string()),
    }
}

pub(super) fn route_address(address: IpAddr) -> RouteAddress {
    match address {
        IpAddr::V4(address) => RouteAddress::Inet(address),
        IpAddr::V6(address) => RouteAddress::Inet6(address),
    }
}

/// Returns all links. Without a mask, the kernel would silently end the dump at a link whose description exceeds a page,
/// such as one with many alternative names. This mask adds nothing to a description.
pub(crate) async fn dump_links(handle: &Handle) -> Result<Vec<LinkMessage>, rtnetlink::Error> {
    let request = handle.link().get().set_filter_mask(AddressFamily::Unspec, vec![LinkExtentMask::Mrp]);
    request.execute().try_collect().await
}
