//! The credentials with which a federation (a group of apps that share a login) logged in, and their
//! revalidation against the policy.
//!
//! A federation remembers its credentials for its entire lifetime, because a later policy may revoke them.
//! They are checked against the active policy on every policy change and whenever a token is presented.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::net::Ipv4Addr;
use tidegate_rules::{CertificateId, GatewaySettings};

/// A truncated SHA-256 hash that identifies a secret or a CA without storing it.
pub type Fingerprint = [u8; 16];

/// Number of issuing CAs recorded for a client certificate. Revoking one of them closes the client's tunnels
/// immediately. Revoking a CA higher in the chain takes effect at the next login.
pub const MAX_ISSUING_CAS: usize = 4;

/// The credentials that a client logged in with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum LoginCredentials {
    /// A password, identified by the fingerprint of its hash in the policy.
    Password(Fingerprint),
    /// A client certificate.
    Certificate {
        /// Fingerprint of the authentication group's CA.
        ca: Fingerprint,
        /// ID of the client's own certificate.
        id: CertificateId,
        /// The issuing CAs, nearest first.
        #[serde(rename = "above")]
        issuers: [Option<CertificateId>; MAX_ISSUING_CAS],
    },
    /// Credentials that a RADIUS server accepted. The server does not report a later revocation.
    Radius,
}

/// Attributes that a RADIUS server grants for a login.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RadiusGrant {
    /// `Session-Timeout`: the login expires after this many seconds, unless `max_duration` is shorter.
    pub session_timeout_s: Option<u32>,
    /// `Framed-IP-Address`: assigned to the client if the address is free and in its group's pool.
    pub framed_address: Option<Ipv4Addr>,
}

/// Returns the fingerprint of a password hash or CA certificate, as written in the policy.
pub fn fingerprint(text: &str) -> Fingerprint {
    Sha256::digest(text.as_bytes()).first_chunk().copied().unwrap_or_default()
}

impl LoginCredentials {
    /// Returns true if `settings` would still accept this login.
    pub(crate) fn is_still_valid(self, user: &str, group: &str, settings: &GatewaySettings) -> bool {
        let Some(group) = settings.auth_group(group) else { return false };
        let listed_user =
            settings.find_user_with_auth_group(user).filter(|(_, user_group)| user_group.name == group.name);
        match self {
            LoginCredentials::Password(hash) => {
                listed_user.is_some_and(|(user, _)| fingerprint(&user.password_hash) == hash)
            }
            LoginCredentials::Certificate { ca, id, issuers } => {
                let mut chain = issuers.into_iter().flatten().chain([id]);
                group.client_ca_pem.as_deref().map(fingerprint) == Some(ca)
                    && !chain.any(|id| group.revoked_certificates.contains(&id))
            }
            // A user of the same name in the policy takes precedence over RADIUS.
            LoginCredentials::Radius => {
                !settings.radius.is_empty() && settings.find_user_with_auth_group(user).is_none()
            }
        }
    }
}
