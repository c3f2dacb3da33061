//! Helpers for the modules that change the kernel's routes and rules.

use crate::error::MirrorError;
use rtnetlink::Handle;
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
