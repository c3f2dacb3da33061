//! Admission control for handshakes under load (WireGuard paper, section 5.3). Processing an initiation costs
//! as much as fifty data packets, so under load the sender must first return a cookie to prove that it can
//! receive at its source address.

use super::macs::{self, Cookie, NONCE};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use tidegate_dataplane::time::Now;

/// Maximum number of queued initiations. Further initiations are dropped.
pub(super) const WAITING_MAX: usize = 1_024;
/// The device is under load when this many initiations are queued.
const WAITING_LOAD: usize = 256;
/// The device is also under load after this many failed initiations in one second.
const IN_VAIN_LOAD: u32 = 100;
/// Time for which the device stays under load after the last trigger.
const LOAD_MS: u64 = 1_000;
/// Maximum number of cookie replies per second. Further initiations without a valid cookie are dropped.
const COOKIES_MAX: u32 = 200_000;
/// Limits under load: initiations per host per second, and distinct hosts per second.
const OF_HOST_MAX: u8 = 20;
const HOSTS_MAX: usize = 8_192;
/// Lifetime of a cookie, and of the secret from which cookies are derived.
pub(super) const COOKIE_MS: u64 = 120_000;

/// The admission decision for a received initiation.
pub(super) enum Admission {
    Read,
    /// Send a cookie reply with this cookie and nonce. The initiator must retry with the cookie.
    Cookie(Cookie, [u8; NONCE]),
    Drop,
}

/// The periodically rotated secret from which cookies are derived.
struct Secret {
    key: [u8; 32],
    /// Starts at a random value and is incremented for each cookie reply.
    nonce: [u8; NONCE],
    drawn: Now,
}

/// Rate-limit counters for the current one-second window.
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

    /// Counts an initiation that was processed but failed. Too many failures put the device under load.
    pub(super) fn in_vain(&mut self, now: Now) {
        let second = self.second(now);
        second.in_vain += 1;
        if second.in_vain >= IN_VAIN_LOAD {
            self.until = Now(now.0 + LOAD_MS);
        }
    }

    /// Decides whether to process an initiation whose `mac1` is valid. `waiting` is the number of initiations
    /// already queued.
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
        // An IPv6 host can use an entire /64, so count by prefix.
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
