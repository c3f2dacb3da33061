//! Encoding of RADIUS requests and verification of responses (RFC 2865, RFC 2869 section 5.14).
//!
//! Only password authentication is supported. Every response must carry a Message-Authenticator. Without one,
//! an on-path attacker can turn an Access-Reject into an Access-Accept (CVE-2024-3596).

use crate::login::Grant;
use hmac::{Hmac, Mac};
use md5::{Digest, Md5};
use std::net::Ipv4Addr;

const ACCESS_REQUEST: u8 = 1;
const ACCESS_ACCEPT: u8 = 2;
const ACCESS_REJECT: u8 = 3;
const ACCESS_CHALLENGE: u8 = 11;

const USER_NAME: u8 = 1;
const USER_PASSWORD: u8 = 2;
const SERVICE_TYPE: u8 = 6;
const FRAMED_IP_ADDRESS: u8 = 8;
const FILTER_ID: u8 = 11;
const CLASS: u8 = 25;
const SESSION_TIMEOUT: u8 = 27;
const CALLING_STATION_ID: u8 = 31;
const NAS_IDENTIFIER: u8 = 32;
const MESSAGE_AUTHENTICATOR: u8 = 80;

/// Service-Type values that permit a tunnel (RFC 2865 section 5.6): Login, Framed, Outbound and Authenticate
/// Only. Administrative access does not imply VPN access.
const TUNNEL_SERVICES: [u32; 4] = [1, 2, 5, 8];

/// A `Framed-IP-Address` at or above this value leaves the choice of address to the gateway or the client
/// (section 5.8).
const ANY_ADDRESS: u32 = 0xffff_fffe;

/// Header length in bytes: code, identifier, length and authenticator.
const HEADER: usize = 20;
/// Maximum packet length in bytes (RFC 2865 section 3).
pub const PACKET_MAX: usize = 4_096;
/// Maximum password length in bytes (section 5.2).
const PASSWORD_MAX: usize = 128;
/// Maximum length of an attribute value in bytes.
const VALUE_MAX: usize = 253;
/// Offset of the Message-Authenticator value in a request, where it is the first attribute.
const SIGNATURE_AT: usize = HEADER + 2;

/// A login attempt to be checked by a RADIUS server.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub user: &'a str,
    pub password: &'a str,
    /// The client's address, sent as Calling-Station-Id.
    pub source: &'a str,
    /// The gateway's name, sent as NAS-Identifier.
    pub gateway: &'a str,
}

/// A verified response from a RADIUS server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// Access-Accept, with the granted attributes and candidate group names in order of preference (Class,
    /// then Filter-Id).
    Accepted(Vec<String>, Grant),
    /// Access-Reject: the user is unknown or the password is wrong.
    Rejected,
    /// Access-Challenge: the server requires more than a password.
    Challenge,
    /// Access-Accept with this Service-Type, which does not permit a tunnel.
    OtherService(u32),
}

/// Builds an Access-Request. Returns `None` if the user name is empty, or if the name or the password is too
/// long for RADIUS.
pub fn request(who: Candidate<'_>, secret: &[u8], id: u8, authenticator: [u8; 16]) -> Option<Vec<u8>> {
    if who.password.len() > PASSWORD_MAX || who.user.len() > VALUE_MAX || who.user.is_empty() {
        return None;
    }
    let mut packet = vec![ACCESS_REQUEST, id, 0, 0];
    packet.extend(authenticator);
    let mut add = |kind: u8, value: &[u8]| {
        packet.extend([kind, value.len().min(VALUE_MAX) as u8 + 2]);
        packet.extend(&value[..value.len().min(VALUE_MAX)]);
    };
    add(MESSAGE_AUTHENTICATOR, &[0; 16]);
    add(USER_NAME, who.user.as_bytes());
    add(USER_PASSWORD, &hidden(who.password.as_bytes(), secret, authenticator));
    add(CALLING_STATION_ID, who.source.as_bytes());
    add(NAS_IDENTIFIER, who.gateway.as_bytes());
    let length = (packet.len() as u16).to_be_bytes();
    packet[2..4].copy_from_slice(&length);
    let signature = signature(&packet, secret);
    packet[SIGNATURE_AT..SIGNATURE_AT + 16].copy_from_slice(&signature);
    Some(packet)
}

/// Obfuscates a password for the User-Password attribute (RFC 2865 section 5.2).
fn hidden(password: &[u8], secret: &[u8], authenticator: [u8; 16]) -> Vec<u8> {
    let mut padded = password.to_vec();
    padded.resize(password.len().max(1).next_multiple_of(16), 0);
    let mut before = authenticator;
    for block in padded.chunks_exact_mut(16) {
        let mask = Md5::new().chain_update(secret).chain_update(before).finalize();
        block.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
        before.copy_from_slice(block);
    }
    padded
}

fn signature(packet: &[u8], secret: &[u8]) -> [u8; 16] {
    // HMAC accepts keys of any length.
    let mac = <Hmac<Md5> as Mac>::new_from_slice(secret).unwrap_or_else(|_| unreachable!());
    mac.chain_update(packet).finalize().into_bytes().into()
}

/// The reason why a response cannot be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Doubtful {
    /// The packet is malformed, answers a different request, or was signed with a different secret.
    #[error(
        "the RADIUS server sent an invalid reply; check that `radius_secret` matches the server's \
         shared secret"
    )]
    Foreign,
    /// The response has no Message-Authenticator, so an on-path attacker could have modified it (RFC 2869
    /// section 5.14).
    #[error(
        "the RADIUS reply has no Message-Authenticator; configure the server to include this attribute in \
         its replies"
    )]
    Unsigned,
}

/// Verifies and parses the response to `request`.
pub fn answer(packet: &[u8], request: &[u8], secret: &[u8]) -> Result<Answer, Doubtful> {
    read_answer(packet, request, secret).unwrap_or(Err(Doubtful::Foreign))
}

fn read_answer(packet: &[u8], request: &[u8], secret: &[u8]) -> Option<Result<Answer, Doubtful>> {
    let length = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
    let packet = packet.get(..length).filter(|packet| packet.len() >= HEADER)?;
    let asked = request.get(4..HEADER)?;
    let (head, attributes) = packet.split_at(HEADER);
    let digest = Md5::new().chain_update(&head[..4]).chain_update(asked).chain_update(attributes);
    if head[1] != *request.get(1)? || head[4..] != digest.chain_update(secret).finalize()[..] {
        return None;
    }
    let mut signed = [&head[..4], asked, attributes].concat();
    let (mut names, mut is_signed, mut at) = ([Vec::new(), Vec::new()], None, HEADER);
    let (mut other_service, mut grant) = (None, Grant::default());
    while at < packet.len() {
        let (kind, length) = (*packet.get(at)?, usize::from(*packet.get(at + 1)?));
        let value = packet.get(at + 2..at + length)?;
        let number = || value.try_into().ok().map(u32::from_be_bytes);
        match kind {
            MESSAGE_AUTHENTICATOR => {
                signed.get_mut(at + 2..at + length)?.fill(0);
                is_signed = Some(signature(&signed, secret)[..] == *value);
            }
            CLASS => names[0].extend(name_of(value)),
            FILTER_ID => names[1].extend(name_of(value)),
            SERVICE_TYPE => other_service = Some(number()?).filter(|it| !TUNNEL_SERVICES.contains(it)),
            // Servers send 0 to mean "no limit".
            SESSION_TIMEOUT => grant.timeout_s = Some(number()?).filter(|s| *s > 0),
            FRAMED_IP_ADDRESS => {
                grant.address = Some(number()?).filter(|it| *it < ANY_ADDRESS).map(Ipv4Addr::from);
            }
            _ => {}
        }
        at += length;
    }
    match (head[0], is_signed) {
        (_, None) => Some(Err(Doubtful::Unsigned)),
        (ACCESS_ACCEPT, Some(true)) => Some(Ok(match other_service {
            Some(service) => Answer::OtherService(service),
            None => Answer::Accepted(names.concat(), grant),
        })),
        (ACCESS_REJECT, Some(true)) => Some(Ok(Answer::Rejected)),
        (ACCESS_CHALLENGE, Some(true)) => Some(Ok(Answer::Challenge)),
        _ => None,
    }
}

/// Extracts a group name from an attribute value. Accepts the form `OU=staff;` for `staff`, which servers use
/// when they are configured for other vendors' firewalls.
fn name_of(value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok()?.trim();
    let text = text.strip_prefix("OU=").or_else(|| text.strip_prefix("ou=")).unwrap_or(text);
    Some(text.trim_end_matches(';').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"xyzzy5461";
    const WHO: Candidate<'_> =
        Candidate { user: "nemo", password: "arctangent", source: "10.0.0.1", gateway: "edge" };

    /// Builds a server's response to `request`.
    fn reply(code: u8, request: &[u8], attributes: &[u8], is_signed: bool) -> Vec<u8> {
        let signature_of = |packet: &[u8]| signature(packet, SECRET);
        let mut body = if is_signed { [&[80, 18][..], &[0; 16]].concat() } else { Vec::new() };
        body.extend(attributes);
        let length = (HEADER + body.len()) as u16;
        let head = [&[code, request[1]][..], &length.to_be_bytes()].concat();
        if is_signed {
            let signature = signature_of(&[&head, &request[4..HEADER], &body].concat());
            body[2..18].copy_from_slice(&signature);
        }
        let digest = Md5::new().chain_update(&head).chain_update(&request[4..HEADER]).chain_update(&body);
        [&head[..], &digest.chain_update(SECRET).finalize(), &body].concat()
    }

    #[test]
    fn a_password_is_hidden_as_the_rfc_shows() {
        // Test vector from RFC 2865 section 7.1.
        let authenticator =
            [0x0f, 0x40, 0x3f, 0x94, 0x73, 0x97, 0x80, 0x57, 0xbd, 0x83, 0xd5, 0xcb, 0x98, 0xf4, 0x22, 0x7a];
        let wanted =
            [0x0d, 0xbe, 0x70, 0x8d, 0x93, 0xd4, 0x13, 0xce, 0x31, 0x96, 0xe4, 0x3f, 0x78, 0x2a, 0x0a, 0xee];
        assert_eq!(hidden(b"arctangent", SECRET, authenticator), wanted);
        let long = "x".repeat(PASSWORD_MAX + 1);
        assert!(request(Candidate { password: &long, ..WHO }, SECRET, 1, authenticator).is_none());
    }

    #[test]
    fn only_signed_answers_to_this_very_question_count() {
        // Each assertion fails if the corresponding check is removed.
        let asked = request(WHO, SECRET, 7, [3; 16]).unwrap();
        let class = [&[25, 11][..], b"OU=staff;", &[11, 8], b"guests"].concat();
        let accepted = reply(2, &asked, &class, true);
        let groups = ["staff", "guests"].map(str::to_owned).to_vec();
        assert_eq!(answer(&accepted, &asked, SECRET), Ok(Answer::Accepted(groups, Grant::default())));
        assert_eq!(answer(&reply(3, &asked, &[], true), &asked, SECRET), Ok(Answer::Rejected));
        assert_eq!(answer(&reply(11, &asked, &[], true), &asked, SECRET), Ok(Answer::Challenge));
        let administers = reply(2, &asked, &[6, 6, 0, 0, 0, 6], true);
        assert_eq!(answer(&administers, &asked, SECRET), Ok(Answer::OtherService(6)));
        let framed = reply(2, &asked, &[6, 6, 0, 0, 0, 2, 27, 6, 0, 0, 0, 20, 8, 6, 10, 99, 0, 5], true);
        let grant = Grant { timeout_s: Some(20), address: Some([10, 99, 0, 5].into()) };
        assert_eq!(answer(&framed, &asked, SECRET), Ok(Answer::Accepted(Vec::new(), grant)));
        let unlimited = reply(2, &asked, &[27, 6, 0, 0, 0, 0, 8, 6, 255, 255, 255, 254], true);
        assert_eq!(answer(&unlimited, &asked, SECRET), Ok(Answer::Accepted(Vec::new(), Grant::default())));
        assert_eq!(answer(&reply(2, &asked, &class, false), &asked, SECRET), Err(Doubtful::Unsigned));
        assert_eq!(answer(&accepted, &asked, b"other"), Err(Doubtful::Foreign));
        let other = request(WHO, SECRET, 7, [4; 16]).unwrap();
        assert_eq!(answer(&accepted, &other, SECRET), Err(Doubtful::Foreign), "an answer to something else");
        for at in 0..accepted.len() {
            let mut damaged = accepted.clone();
            damaged[at] ^= 1;
            assert_eq!(answer(&damaged, &asked, SECRET), Err(Doubtful::Foreign), "byte {at}");
            assert_eq!(answer(&accepted[..at], &asked, SECRET), Err(Doubtful::Foreign), "{at} bytes");
        }
    }
}
