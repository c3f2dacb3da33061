//! Errors of the netlink connections.

/// An error that interrupts the mirror.
#[derive(Debug, thiserror::Error)]
pub(super) enum MirrorError {
    #[error("cannot use a netlink socket: {0}")]
    Open(#[from] std::io::Error),
    #[error("cannot read the kernel's network tables: {0}")]
    Read(#[from] rtnetlink::Error),
    #[error("the netlink socket was closed")]
    Closed,
}
