//! Hears when somebody changes a table of nftables.

use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use std::io;

/// NFNLGRP_NFTABLES, as a bit.
const NFTABLES: u32 = 1 << 6;

/// The kernel's news about nftables.
pub struct FilterChanges(TokioSocket);

impl FilterChanges {
    /// Listens from now on.
    ///
    /// # Errors
    /// The kernel has no nftables, or the process no right to them.
    pub fn listen() -> io::Result<FilterChanges> {
        let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
        socket.socket_mut().bind(&SocketAddr::new(0, NFTABLES))?;
        Ok(FilterChanges(socket))
    }

    /// Waits until the table of that name may have changed: each message names its table, and lost ones may have.
    pub async fn of_table(&self, name: &str) {
        let name = [name.as_bytes(), b"\0"].concat();
        while let Ok((messages, _)) = self.0.recv_from_full().await {
            if messages.windows(name.len()).any(|part| part == name) {
                return;
            }
        }
    }
}
