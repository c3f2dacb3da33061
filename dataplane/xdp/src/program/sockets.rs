//! The settings that the XDP program receives about its interface and the AF_XDP sockets bound to it.

pub(super) const SOCKETS_LEN: usize = 48;

/// Mirrors `struct sockets` in bpf/tidegate.bpf.c, which documents the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SocketFacts {
    pub(super) ifindex: u32,
    pub(super) room: u32,
    pub(super) mac: [u8; 6],
    pub(super) whole: u16,
    pub(super) port: u32,
    pub(super) index_mask: u32,
    pub(super) key: [u64; 2],
    pub(super) shares: bool,
}

impl SocketFacts {
    pub(super) fn bytes(&self) -> [u8; SOCKETS_LEN] {
        let mut out = [0; SOCKETS_LEN];
        out[..4].copy_from_slice(&self.ifindex.to_ne_bytes());
        out[4..8].copy_from_slice(&self.room.to_ne_bytes());
        out[8..14].copy_from_slice(&self.mac);
        out[14..16].copy_from_slice(&self.whole.to_ne_bytes());
        out[16..20].copy_from_slice(&self.port.to_ne_bytes());
        out[20..24].copy_from_slice(&self.index_mask.to_ne_bytes());
        out[24..32].copy_from_slice(&self.key[0].to_ne_bytes());
        out[32..40].copy_from_slice(&self.key[1].to_ne_bytes());
        out[40..].copy_from_slice(&u64::from(self.shares).to_ne_bytes());
        out
    }
}
