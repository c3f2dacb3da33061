//! Who gets a handshake when there are too many (section 5.3). Reading an initiation costs as much as fifty packets, so under
//! load its sender must first show by a cookie that it gets answers at its address.

use super::macs::{self, Cookie, NONCE};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use tidegate_dataplane::time::Now;

/// Initiations that wait to be read; further ones are dropped.
pub(super) const WAITING_MAX: usize = 1_024;
/// With so many that wait there is load.
const WAITING_LOAD: usize = 256;
/// So there is with so many in a second that came to nothing.
const IN_VAIN_LOAD: u32 = 100;
/// How long load lasts.
const LOAD_MS: u64 = 1_000;
/// Initiations in a second that are answered with a cookie; further ones are dropped.
const COOKIES_MAX: u32 = 200_000;
/// Under load: initiations of one host in a second, and hosts in a second.
const OF_HOST_MAX: u8 = 20;
const HOSTS_MAX: usize = 8_192;
/// How long a cookie is good.
pub(super) const COOKIE_MS: u64 = 120_000;

/// What becomes of an initiation.
pub(super) enum Admission {
    Read,
    /// It is to come again with this cookie, which is sent with that nonce.
    Cookie(Cookie, [u8; NONCE]),
    Drop,
}

/// What cookies are made of for a while.
struct Secret {
    key: [u8; 32],
    /// Random, and counted on from there.
    nonce: [u8; NONCE],
    drawn: Now,
}

/// What has happened in a second.
#[derive(Default)]
struct Second {
    began: Now,
    in_vain: u32,
    cookies: u32,
    hosts: BTreeMap<IpAddr, u8>,
}

#[derive(Default)]
pub(super) struct Load {
    until: Now,
    secret: Option<Secret>,
    second: Second,
}

impl Load {
    fn second(&mut self, now: Now) -> &mut Second {
        if now.since(self.second.began) >= 1_000 {
            self.second = Second { began: now, ..Second::default() };
        }
        &mut self.second
    }

    /// An initiation was read, and came to nothing.
    pub(super) fn in_vain(&mut self, now: Now) {
        let second = self.second(now);
        second.in_vain += 1;
        if second.in_vain >= IN_VAIN_LOAD {
            self.until = Now(now.0 + LOAD_MS);
        }
    }

    /// Decides about an initiation with a right `mac1`, behind so many that wait.
    pub(super) fn admit(
        &mut self,
        (initiation, source): (&[u8], SocketAddr),
        waiting: usize,
        now: Now,
        draw: &mut dyn FnMut(&mut [u8]),
    ) -> Admission {
        if waiting >= WAITING_LOAD {
            self.until = Now(now.0 + LOAD_MS);
        }
        if now >= self.until {
            return Admission::Read;
        }
        self.second(now);
        self.secret.take_if(|secret| now.since(secret.drawn) >= COOKIE_MS);
        let secret = self.secret.get_or_insert_with(|| {
            let mut secret = Secret { key: [0; 32], nonce: [0; NONCE], drawn: now };
            draw(&mut secret.key);
            draw(&mut secret.nonce);
            secret
        });
        let cookie = macs::cookie(&secret.key, source);
        if macs::has_mac2(initiation, &cookie) {
            return if waiting < WAITING_MAX && self.second.has_room_for(source.ip()) {
                Admission::Read
            } else {
                Admission::Drop
            };
        }
        if self.second.cookies >= COOKIES_MAX {
            return Admission::Drop;
        }
        self.second.cookies += 1;
        if let Some(count) = secret.nonce.first_chunk_mut() {
            *count = u64::from_le_bytes(*count).wrapping_add(1).to_le_bytes();
        }
        Admission::Cookie(cookie, secret.nonce)
    }
}

impl Second {
    fn has_room_for(&mut self, source: IpAddr) -> bool {
        // A host of IPv6 has a whole /64.
        let host = match source {
            IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
            v4 => v4,
        };
        if self.hosts.len() >= HOSTS_MAX {
            return false;
        }
        let count = self.hosts.entry(host).or_default();
        *count = count.saturating_add(1);
        *count <= OF_HOST_MAX
    }
}
