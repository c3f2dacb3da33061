//! Encoding of RADIUS requests and verification of responses (RFC 2865, RFC 2869 section 5.14).
//!
//! Only password authentication is supported. Every response must carry a Message-Authenticator. Without one,
//! an on-path attacker can turn an Access-Reject into an Access-Accept (CVE-2024-3596).

use crate::login::RadiusGrant;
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
const SERVICE_TYPES_PERMITTING_TUNNEL: [u32; 4] = [1, 2, 5, 8];

/// A `Framed-IP-Address` at or above this value leaves the choice of address to the gateway or the client
/// (section 5.8).
const FRAMED_IP_FIRST_SPECIAL_VALUE: u32 = 0xffff_fffe;

/// Header length in bytes: code, identifier, length and authenticator.
const HEADER_LEN: usize = 20;
/// Maximum packet length in bytes (RFC 2865 section 3).
pub const MAX_PACKET_LEN: usize = 4_096;
/// Maximum password length in bytes (section 5.2).
const MAX_PASSWORD_LEN: usize = 128;
/// Maximum length of an attribute value in bytes.
const MAX_ATTRIBUTE_VALUE_LEN: usize = 253;
/// Offset of the Message-Authenticator value in a request, where it is the first attribute.
const MESSAGE_AUTHENTICATOR_OFFSET: usize = HEADER_LEN + 2;

/// A login attempt to be checked by a RADIUS server.
#[derive(Clone, Copy, Debug)]
pub struct LoginAttempt<'a> {
    pub user: &'a str,
    pub password: &'a str,
    /// The client's address, sent as Calling-Station-Id.
    pub calling_station_id: &'a str,
    /// The gateway's name, sent as NAS-Identifier.
    pub nas_identifier: &'a str,
}

/// A verified response from a RADIUS server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RadiusResponse {
    /// Access-Accept, with the granted attributes and candidate group names in order of preference (Class,
    /// then Filter-Id).
    Accepted(Vec<String>, RadiusGrant),
    /// Access-Reject: the user is unknown or the password is wrong.
    Rejected,
    /// Access-Challenge: the server requires more than a password.
    Challenge,
    /// Access-Accept with this Service-Type, which does not permit a tunnel.
    OtherService(u32),
}

/// Builds an Access-Request. Returns `None` if the user name is empty, or if the name or the password is too
/// long for RADIUS.
pub fn build_access_request(
    attempt: LoginAttempt<'_>,
    secret: &[u8],
    id: u8,
    authenticator: [u8; 16],
) -> Option<Vec<u8>> {
    if attempt.password.len() > MAX_PASSWORD_LEN
        || attempt.user.len() > MAX_ATTRIBUTE_VALUE_LEN
        || attempt.user.is_empty()
    {
        return None;
    }
    let mut packet = vec![ACCESS_REQUEST, id, 0, 0];
    packet.extend(authenticator);
    let mut add_attribute = |kind: u8, value: &[u8]| {
        packet.extend([kind, value.len().min(MAX_ATTRIBUTE_VALUE_LEN) as u8 + 2]);
        packet.extend(&value[..value.len().min(MAX_ATTRIBUTE_VALUE_LEN)]);
    };
    add_attribute(MESSAGE_AUTHENTICATOR, &[0; 16]);
    add_attribute(USER_NAME, attempt.user.as_bytes());
    add_attribute(USER_PASSWORD, &hide_password(attempt.password.as_bytes(), secret, authenticator));
    add_attribute(CALLING_STATION_ID, attempt.calling_station_id.as_bytes());
    add_attribute(NAS_IDENTIFIER, attempt.nas_identifier.as_bytes());
    let length = (packet.len() as u16).to_be_bytes();
    packet[2..4].copy_from_slice(&length);
    let signature = message_authenticator(&packet, secret);
    packet[MESSAGE_AUTHENTICATOR_OFFSET..MESSAGE_AUTHENTICATOR_OFFSET + 16].copy_from_slice(&signature);
    Some(packet)
}

/// Obfuscates a password for the User-Password attribute (RFC 2865 section 5.2).
fn hide_password(password: &[u8], secret: &[u8], authenticator: [u8; 16]) -> Vec<u8> {
    let mut padded = password.to_vec();
    padded.resize(password.len().max(1).next_multiple_of(16), 0);
    let mut previous_block = authenticator;
    for block in padded.as_chunks_mut::<16>().0 {
        let mask = Md5::new().chain_update(secret).chain_update(previous_block).finalize();
        block.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
        previous_block = *block;
    }
    padded
}

fn message_authenticator(packet: &[u8], secret: &[u8]) -> [u8; 16] {
    // HMAC accepts keys of any length.
    let mac = <Hmac<Md5> as Mac>::new_from_slice(secret).unwrap_or_else(|_| unreachable!());
    mac.chain_update(packet).finalize().into_bytes().into()
}

/// The reason why a response cannot be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ResponseVerifyError {
    /// The packet is malformed, answers a different request, or was signed with a different secret.
    #[error(
        "the RADIUS server sent an invalid reply; check that `radius_secret` matches the server's \
         shared secret"
    )]
    Invalid,
    /// The response has no Message-Authenticator, so an on-path attacker could have modified it (RFC 2869
    /// section 5.14).
    #[error(
        "the RADIUS reply has no Message-Authenticator; configure the server to include this attribute in \
         its replies"
    )]
    NoMessageAuthenticator,
}

/// Verifies and parses the response to `request`.
pub fn verify_response(
    packet: &[u8],
    request: &[u8],
    secret: &[u8],
) -> Result<RadiusResponse, ResponseVerifyError> {
    parse_response(packet, request, secret).unwrap_or(Err(ResponseVerifyError::Invalid))
}

fn parse_response(
    packet: &[u8],
    request: &[u8],
    secret: &[u8],
) -> Option<Result<RadiusResponse, ResponseVerifyError>> {
    let length = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
    let packet = packet.get(..length).filter(|packet| packet.len() >= HEADER_LEN)?;
    let request_authenticator = request.get(4..HEADER_LEN)?;
    let (header, attributes) = packet.split_at(HEADER_LEN);
    let digest =
        Md5::new().chain_update(&header[..4]).chain_update(request_authenticator).chain_update(attributes);
    if header[1] != *request.get(1)? || header[4..] != digest.chain_update(secret).finalize()[..] {
        return None;
    }
    let mut signed = [&header[..4], request_authenticator, attributes].concat();
    let (mut group_names, mut is_signed, mut at) = ([Vec::new(), Vec::new()], None, HEADER_LEN);
    let (mut other_service, mut grant) = (None, RadiusGrant::default());
    while at < packet.len() {
        let (kind, length) = (*packet.get(at)?, usize::from(*packet.get(at + 1)?));
        let value = packet.get(at + 2..at + length)?;
        let number = || value.try_into().ok().map(u32::from_be_bytes);
        match kind {
            MESSAGE_AUTHENTICATOR => {
                signed.get_mut(at + 2..at + length)?.fill(0);
                is_signed = Some(message_authenticator(&signed, secret)[..] == *value);
            }
            CLASS => group_names[0].extend(parse_group_name(value)),
            FILTER_ID => group_names[1].extend(parse_group_name(value)),
            SERVICE_TYPE => {
                other_service = Some(number()?).filter(|it| !SERVICE_TYPES_PERMITTING_TUNNEL.contains(it))
            }
            // Servers send 0 to mean "no limit".
            SESSION_TIMEOUT => grant.session_timeout_s = Some(number()?).filter(|s| *s > 0),
            FRAMED_IP_ADDRESS => {
                grant.framed_address =
                    Some(number()?).filter(|it| *it < FRAMED_IP_FIRST_SPECIAL_VALUE).map(Ipv4Addr::from);
            }
            _ => {}
        }
        at += length;
    }
    match (header[0], is_signed) {
        (_, None) => Some(Err(ResponseVerifyError::NoMessageAuthenticator)),
        (ACCESS_ACCEPT, Some(true)) => Some(Ok(match other_service {
            Some(service) => RadiusResponse::OtherService(service),
            None => RadiusResponse::Accepted(group_names.concat(), grant),
        })),
        (ACCESS_REJECT, Some(true)) => Some(Ok(RadiusResponse::Rejected)),
        (ACCESS_CHALLENGE, Some(true)) => Some(Ok(RadiusResponse::Challenge)),
        _ => None,
    }
}

/// Extracts a group name from an attribute value. Accepts the form `OU=staff;` for `staff`, which servers use
/// when they are configured for other vendors' firewalls.
fn parse_group_name(value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok()?.trim();
    let text = text.strip_prefix("OU=").or_else(|| text.strip_prefix("ou=")).unwrap_or(text);
    Some(text.trim_end_matches(';').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"xyzzy5461";
    const ATTEMPT: LoginAttempt<'_> = LoginAttempt {
        user: "nemo",
        password: "arctangent",
        calling_station_id: "10.0.0.1",
        nas_identifier: "edge",
    };

    /// Builds a server's response to `request`.
    fn build_response(code: u8, request: &[u8], attributes: &[u8], is_signed: bool) -> Vec<u8> {
        let sign = |packet: &[u8]| message_authenticator(packet, SECRET);
        let mut body = if is_signed { [&[80, 18][..], &[0; 16]].concat() } else { Vec::new() };
        body.extend(attributes);
        let length = (HEADER_LEN + body.len()) as u16;
        let header = [&[code, request[1]][..], &length.to_be_bytes()].concat();
        if is_signed {
            let signature = sign(&[&header, &request[4..HEADER_LEN], &body].concat());
            body[2..18].copy_from_slice(&signature);
        }
        let digest =
            Md5::new().chain_update(&header).chain_update(&request[4..HEADER_LEN]).chain_update(&body);
        [&header[..], &digest.chain_update(SECRET).finalize(), &body].concat()
    }

    #[test]
    fn password_hiding_matches_rfc_test_vector() {
        // Test vector from RFC 2865 section 7.1.
        let authenticator =
            [0x0f, 0x40, 0x3f, 0x94, 0x73, 0x97, 0x80, 0x57, 0xbd, 0x83, 0xd5, 0xcb, 0x98, 0xf4, 0x22, 0x7a];
        let expected =
            [0x0d, 0xbe, 0x70, 0x8d, 0x93, 0xd4, 0x13, 0xce, 0x31, 0x96, 0xe4, 0x3f, 0x78, 0x2a, 0x0a, 0xee];
        assert_eq!(hide_password(b"arctangent", SECRET, authenticator), expected);
        let long = "x".repeat(MAX_PASSWORD_LEN + 1);
        assert!(
            build_access_request(LoginAttempt { password: &long, ..ATTEMPT }, SECRET, 1, authenticator)
                .is_none()
        );
    }

    #[test]
    fn only_signed_matching_responses_are_accepted() {
        // Each assertion fails if the corresponding check is removed.
        let request = build_access_request(ATTEMPT, SECRET, 7, [3; 16]).unwrap();
        let class = [&[25, 11][..], b"OU=staff;", &[11, 8], b"guests"].concat();
        let accepted = build_response(2, &request, &class, true);
        let groups = ["staff", "guests"].map(str::to_owned).to_vec();
        assert_eq!(
            verify_response(&accepted, &request, SECRET),
            Ok(RadiusResponse::Accepted(groups, RadiusGrant::default()))
        );
        assert_eq!(
            verify_response(&build_response(3, &request, &[], true), &request, SECRET),
            Ok(RadiusResponse::Rejected)
        );
        assert_eq!(
            verify_response(&build_response(11, &request, &[], true), &request, SECRET),
            Ok(RadiusResponse::Challenge)
        );
        let administrative = build_response(2, &request, &[6, 6, 0, 0, 0, 6], true);
        assert_eq!(verify_response(&administrative, &request, SECRET), Ok(RadiusResponse::OtherService(6)));
        let framed =
            build_response(2, &request, &[6, 6, 0, 0, 0, 2, 27, 6, 0, 0, 0, 20, 8, 6, 10, 99, 0, 5], true);
        let grant = RadiusGrant { session_timeout_s: Some(20), framed_address: Some([10, 99, 0, 5].into()) };
        assert_eq!(
            verify_response(&framed, &request, SECRET),
            Ok(RadiusResponse::Accepted(Vec::new(), grant))
        );
        let unlimited = build_response(2, &request, &[27, 6, 0, 0, 0, 0, 8, 6, 255, 255, 255, 254], true);
        assert_eq!(
            verify_response(&unlimited, &request, SECRET),
            Ok(RadiusResponse::Accepted(Vec::new(), RadiusGrant::default()))
        );
        assert_eq!(
            verify_response(&build_response(2, &request, &class, false), &request, SECRET),
            Err(ResponseVerifyError::NoMessageAuthenticator)
        );
        assert_eq!(verify_response(&accepted, &request, b"other"), Err(ResponseVerifyError::Invalid));
        let other = build_access_request(ATTEMPT, SECRET, 7, [4; 16]).unwrap();
        assert_eq!(
            verify_response(&accepted, &other, SECRET),
            Err(ResponseVerifyError::Invalid),
            "an answer to something else"
        );
        for at in 0..accepted.len() {
            let mut damaged = accepted.clone();
            damaged[at] ^= 1;
            assert_eq!(
                verify_response(&damaged, &request, SECRET),
                Err(ResponseVerifyError::Invalid),
                "byte {at}"
            );
            assert_eq!(
                verify_response(&accepted[..at], &request, SECRET),
                Err(ResponseVerifyError::Invalid),
                "{at} bytes"
            );
        }
    }
}
