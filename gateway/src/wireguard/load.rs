//! Admission control for handshakes under load (WireGuard paper, section 5.3). Processing an initiation costs
//! as much as fifty data packets, so under load the sender must first return a cookie to prove that it can
//! receive at its source address.

use super::macs::{self, COOKIE_NONCE_LEN, Cookie};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use tidegate_dataplane::time::Now;
use tidegate_rules::SecretKey;

/// Maximum number of queued initiations. Further initiations are dropped.
pub(super) const MAX_QUEUED_INITIATIONS: usize = 1_024;
/// The device is under load when this many initiations are queued.
const UNDER_LOAD_QUEUE_THRESHOLD: usize = 256;
/// The device is also under load after this many failed initiations in one second.
const UNDER_LOAD_FAILED_INITIATIONS_THRESHOLD: u32 = 100;
/// Time for which the device stays under load after the last trigger.
const UNDER_LOAD_DURATION_MS: u64 = 1_000;
/// Maximum number of cookie replies per second. Further initiations without a valid cookie are dropped.
const MAX_COOKIE_REPLIES_PER_SECOND: u32 = 200_000;
/// Limits under load: initiations per host per second, and distinct hosts per second.
const MAX_HOST_INITIATIONS_PER_SECOND: u8 = 20;
const MAX_INITIATING_HOSTS_PER_SECOND: usize = 8_192;
/// Lifetime of a cookie, and of the secret from which cookies are derived.
pub(super) const COOKIE_LIFETIME_MS: u64 = 120_000;

/// The admission decision for a received initiation.
pub(super) enum InitiationVerdict {
    Process,
    /// Send a cookie reply with this cookie and nonce. The initiator must retry with the cookie.
    SendCookieReply(Cookie, [u8; COOKIE_NONCE_LEN]),
    Drop,
}

/// The periodically rotated secret from which cookies are derived.
struct CookieSecret {
    key: SecretKey,
    /// Starts at a random value and is incremented for each cookie reply.
    nonce: [u8; COOKIE_NONCE_LEN],
    created_at: Now,
}

/// Rate-limit counters for the current one-second window.
#[derive(Default)]
struct HandshakeRateWindow {
    started_at: Now,
    failed_initiations: u32,
    cookie_replies: u32,
    initiations_by_host: BTreeMap<IpAddr, u8>,
}

#[derive(Default)]
pub(super) struct HandshakeLoad {
    under_load_until: Now,
    cookie_secret: Option<CookieSecret>,
    rate_limit_window: HandshakeRateWindow,
}

impl HandshakeLoad {
    fn roll_over_rate_window(&mut self, now: Now) -> &mut HandshakeRateWindow {
        if now.ms_since(self.rate_limit_window.started_at) >= 1_000 {
            self.rate_limit_window =
                HandshakeRateWindow { started_at: now, ..HandshakeRateWindow::default() };
        }
        &mut self.rate_limit_window
    }

    /// Counts an initiation that was processed but failed. Too many failures put the device under load.
    pub(super) fn record_failed_initiation(&mut self, now: Now) {
        let window = self.roll_over_rate_window(now);
        window.failed_initiations += 1;
        if window.failed_initiations >= UNDER_LOAD_FAILED_INITIATIONS_THRESHOLD {
            self.under_load_until = Now(now.0 + UNDER_LOAD_DURATION_MS);
        }
    }

    /// Decides whether to process an initiation whose `mac1` is valid. `queued` is the number of initiations
    /// already queued.
    pub(super) fn evaluate_initiation(
        &mut self,
        initiation: &[u8],
        source: SocketAddr,
        queued: usize,
        now: Now,
        fill_random: &mut dyn FnMut(&mut [u8]),
    ) -> InitiationVerdict {
        if queued >= UNDER_LOAD_QUEUE_THRESHOLD {
            self.under_load_until = Now(now.0 + UNDER_LOAD_DURATION_MS);
        }
        if now >= self.under_load_until {
            return InitiationVerdict::Process;
        }
        self.roll_over_rate_window(now);
        self.cookie_secret.take_if(|secret| now.ms_since(secret.created_at) >= COOKIE_LIFETIME_MS);
        let secret = self.cookie_secret.get_or_insert_with(|| {
            let mut secret =
                CookieSecret { key: SecretKey([0; 32]), nonce: [0; COOKIE_NONCE_LEN], created_at: now };
            fill_random(&mut secret.key.0);
            fill_random(&mut secret.nonce);
            secret
        });
        let cookie = macs::derive_cookie(&secret.key.0, source);
        if macs::has_valid_mac2(initiation, &cookie) {
            return if queued < MAX_QUEUED_INITIATIONS && self.rate_limit_window.try_admit_host(source.ip()) {
                InitiationVerdict::Process
            } else {
                InitiationVerdict::Drop
            };
        }
        if self.rate_limit_window.cookie_replies >= MAX_COOKIE_REPLIES_PER_SECOND {
            return InitiationVerdict::Drop;
        }
        self.rate_limit_window.cookie_replies += 1;
        if let Some(count) = secret.nonce.first_chunk_mut() {
            *count = u64::from_le_bytes(*count).wrapping_add(1).to_le_bytes();
        }
        InitiationVerdict::SendCookieReply(cookie, secret.nonce)
    }
}

impl HandshakeRateWindow {
    fn try_admit_host(&mut self, source: IpAddr) -> bool {
        // An IPv6 host can use an entire /64, so count by prefix.
        let host = match source {
            IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
            v4 => v4,
        };
        if self.initiations_by_host.len() >= MAX_INITIATING_HOSTS_PER_SECOND
            && !self.initiations_by_host.contains_key(&host)
        {
            return false;
        }
        let count = self.initiations_by_host.entry(host).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_HOST_INITIATIONS_PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a full table also rejects the hosts that it already contains.
    #[test]
    fn full_host_table_admits_known_hosts() {
        let mut window = HandshakeRateWindow::default();
        let host = |number: usize| IpAddr::from((number as u32).to_be_bytes());
        assert!((0..MAX_INITIATING_HOSTS_PER_SECOND).all(|number| window.try_admit_host(host(number))));
        assert!(!window.try_admit_host(host(MAX_INITIATING_HOSTS_PER_SECOND)));
        let admitted = (0..100).filter(|_| window.try_admit_host(host(0))).count();
        assert_eq!(admitted, usize::from(MAX_HOST_INITIATIONS_PER_SECOND) - 1);
    }
}
