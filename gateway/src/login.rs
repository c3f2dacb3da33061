//! What a federation has logged in by, and whether policy still lets that in.
//!
//! It is remembered for as long as the federation lives, because a policy may take it back while nobody looks: at each
//! policy, and at each token, it is compared with what is in force then.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::net::Ipv4Addr;
use tidegate_rules::{CertificateId, GatewaySettings};

/// Tells one secret or CA from another without holding it.
pub type Fingerprint = [u8; 16];

/// CAs above a client's certificate whose revocation ends its tunnels at once. A higher one refuses its next login.
pub const CAS_ABOVE_MAX: usize = 4;

/// What a client has shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Login {
    /// The password that has this hash in the policy.
    Password(Fingerprint),
    /// A certificate.
    Certificate {
        /// Of the group's CA.
        ca: Fingerprint,
        /// The client's own.
        id: CertificateId,
        /// The CAs above it, the nearest first. Nodes of earlier releases do not say.
        #[serde(default)]
        above: [Option<CertificateId>; CAS_ABOVE_MAX],
    },
    /// What a RADIUS server has accepted: it says nothing when it changes its mind.
    Radius,
}

/// What a RADIUS server grants with a login.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Grant {
    /// `Session-Timeout`: the login ends after so many seconds, unless `max_duration` ends it sooner.
    pub timeout_s: Option<u32>,
    /// `Framed-IP-Address`: the client gets it if it is a free one of its group's pool.
    pub address: Option<Ipv4Addr>,
}

/// The fingerprint of a text in the policy.
pub fn fingerprint(text: &str) -> Fingerprint {
    Sha256::digest(text.as_bytes()).first_chunk().copied().unwrap_or_default()
}

impl Login {
    /// Whether these settings would let the same in again. `None`: a node of an earlier release has not said what it was.
    pub(crate) fn still_holds(
        login: Option<Login>,
        (user, group): (&str, &str),
        settings: &GatewaySettings,
    ) -> bool {
        let Some(group) = settings.auth_group(group) else { return false };
        let listed = settings.user(user).filter(|(_, of)| of.name == group.name);
        match login {
            None => listed.is_some() || group.ca.is_some(),
            Some(Login::Password(hash)) => {
                listed.is_some_and(|(user, _)| fingerprint(&user.password) == hash)
            }
            Some(Login::Certificate { ca, id, above }) => {
                let mut chain = above.into_iter().flatten().chain([id]);
                group.ca.as_deref().map(fingerprint) == Some(ca)
                    && !chain.any(|id| group.revoked.contains(&id))
            }
            // A user of that name in the policy comes before the servers.
            Some(Login::Radius) => !settings.radius.is_empty() && settings.user(user).is_none(),
        }
    }
}
