//! Tests the `ca` and `crl` keys of an `[[auth_group]]`.

use super::gateway::{
    AUTH_GROUP_LINES, INSIDE_LINE, errors, gateway_policy, parse_gateway_settings, user_lines,
};

/// The DER encoding of the name `CN=machines`.
const CA_NAME_DER: &[u8] = b"0\x131\x110\x0f\x06\x03U\x04\x03\x0c\x08machines";

/// The CA `machines`. `CRL` is its revocation list, which revokes serial number 0A0B.
const CA: &str = "\"\"\"
-----BEGIN CERTIFICATE-----
MIIBfDCCASOgAwIBAgIUStI64dfvXoWJ4yyAuv6X3Ey+QL0wCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwIbWFjaGluZXMwIBcNMjYxMjIyMTA1NDE1WhgPMjEyNjExMjgx
MDU0MTVaMBMxETAPBgNVBAMMCG1hY2hpbmVzMFkwEwYHKoZIzj0CAQYIKoZIzj0D
AQcDQgAEdmmqa22X7MzZYkGUMtghiErQ/tQyT9OUJ4GF2OSwgD0P35Lz9IKiM147
aYEW1FO7n35aia8z+Mx2/bjgRKaCSaNTMFEwHQYDVR0OBBYEFGeBuoiDwRsyjU7E
eYIaxnpLWQ3jMB8GA1UdIwQYMBaAFGeBuoiDwRsyjU7EeYIaxnpLWQ3jMA8GA1Ud
EwEB/wQFMAMBAf8wCgYIKoZIzj0EAwIDRwAwRAIgS5lmpoaS2hhk/w3H3oqwnC3x
JCB0SD+QFUwHLuu8c6QCICiaBskQ784DHRYjnGxoQFHQOLh98YO3YeATVqiKbNfL
-----END CERTIFICATE-----
\"\"\"";
const CRL: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIHEMGsCAQEwCgYIKoZIzj0EAwIwEzERMA8GA1UEAwwIbWFjaGluZXMXDTI2MTIy
MjEwNTQxNVoYDzIxMjYxMTI4MTA1NDE1WjAVMBMCAgoLFw0yNTAxMDEwMDAwMDBa
oA4wDDAKBgNVHRQEAwIBATAKBggqhkjOPQQDAgNJADBGAiEAi33VXVMTrsQTZBNA
C6gDPxrXFmKJGP4Wca/Sa8F3VmsCIQDRpNKyKfvRuCMtpUG94weZjSeOA95eqIW7
/EpLy46XUg==
-----END X509 CRL-----
\"\"\"";

/// A delta CRL from `machines` that reinstates 0A0B and revokes 07.
const DELTA_CRL: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIHWMIGJAgEBMAUGAytlcDATMREwDwYDVQQDDAhtYWNoaW5lcxcNMjYwMTAxMDAw
MDAwWhcNNDAwMTAxMDAwMDAwWjA3MCECAgoLFw0yNjAxMDEwMDAwMDBaMAwwCgYD
VR0VBAMKAQgwEgIBBxcNMjYwMTAxMDAwMDAwWqARMA8wDQYDVR0bAQH/BAMCAQEw
BQYDK2VwA0EAdhKedWK4I3uq16sagOCqCvaNrMv9dezMFWkLiBQPllMX/+b+2uDh
u2HYxLH2dcs0xveDpdWQvIuul66p6/uUAw==
-----END X509 CRL-----
\"\"\"";
/// An indirect CRL from `clerk` that revokes certificates 07 and 08 of `machines`.
const INDIRECT_CRL: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIHtMIGgAgEBMAUGAytlcDAQMQ4wDAYDVQQDDAVjbGVyaxcNMjYwMTAxMDAwMDAw
WhcNNDAwMTAxMDAwMDAwWjBPMDkCAQcXDTI2MDEwMTAwMDAwMFowJTAjBgNVHR0B
Af8EGTAXpBUwEzERMA8GA1UEAwwIbWFjaGluZXMwEgIBCBcNMjYwMTAxMDAwMDAw
WqATMBEwDwYDVR0cAQH/BAUwA4QB/zAFBgMrZXADQQCOAp0gjb74uxe5H1s8mLmV
8BgE4Hejvzg4n/VT1jjjxqI3xOei0Jc14A37FZnNNiZfbJt/pknLMAZyDy2zk0oG
-----END X509 CRL-----
\"\"\"";
/// A CRL from the unrelated CA `printers`.
const FOREIGN_CRL: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIGfMFMCAQEwBQYDK2VwMBMxETAPBgNVBAMMCHByaW50ZXJzFw0yNjAxMDEwMDAw
MDBaFw00MDAxMDEwMDAwMDBaMBQwEgIBBxcNMjYwMTAxMDAwMDAwWjAFBgMrZXAD
QQB83Ao6FD1NrpgCX2XDn8xtScuf+TMjq4uu854M0Rv6SrhPRZ0Ydw5hg91BJgbB
XXqrKJm/RwZW46GYXmcVjqAC
-----END X509 CRL-----
\"\"\"";

/// A CA with a P-521 key.
const P521_CA: &str = "\"\"\"
-----BEGIN CERTIFICATE-----
MIICBDCCAWagAwIBAgIUT/ZP9iZJde1QgH8oRkqBtZAzu2IwCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwIbWFjaGluZXMwIBcNMjYxMjIzMDkxMjA2WhgPMjEyNjExMjkw
OTEyMDZaMBMxETAPBgNVBAMMCG1hY2hpbmVzMIGbMBAGByqGSM49AgEGBSuBBAAj
A4GGAAQBf5nT4K/RsFAnf4fJrOPv7G7CRd1FM7FyIhxGBDsVGptHPzIbcg0sZcog
You8liBKPBAJKnn5IZJ8ajyN/nGcOK8AKZXnXTxxOfHbjAWeKnDyfcqxytI6HaLf
qO8ZLuAi+vePSDb2f77AEEVZhVzZKGhzAhCUwzkeBMCPE0viYQ3wzQSjUzBRMB0G
A1UdDgQWBBQc33+AZ2/o8Vy5yOh3A4jYaL1VYDAfBgNVHSMEGDAWgBQc33+AZ2/o
8Vy5yOh3A4jYaL1VYDAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA4GLADCB
hwJBOndDcuhMg5ld+kJaHdQfV5LePwfQdZ4VPkJm3NlKSpMxpOi/eB29vde50x3E
di/xSe8b+54cdE0aIzTndtAn42gCQgFo6K8NB0uoKZKYKyRKH+7rQ3C6g218xKeF
QRruTBoO1UDLrhHNxxtxQ8IndLw00yCMXkSwFGc+QEoc6coySJqQmg==
-----END CERTIFICATE-----
\"\"\"";

/// Fails if a CA whose signatures the gateway cannot verify is accepted, or if a supported CA is rejected.
#[test]
fn ca_with_unsupported_curve_is_rejected() {
    for (ca, is_unsupported) in [(CA, false), (P521_CA, true)] {
        let report = crate::check(
            &gateway_policy(INSIDE_LINE, &format!("{AUTH_GROUP_LINES}\nca = {ca}"), &user_lines()),
            "p",
        );
        assert_eq!(
            report.errors.iter().any(|it| it.message.contains("unsupported elliptic curve")),
            is_unsupported
        );
    }
}

/// Fails if a CRL is ignored or revokes the wrong certificate, or if a corrupt CRL is treated as empty.
#[test]
fn crl_revokes_listed_certificates() {
    let policy_with = |ca: &str, crl: &str| {
        gateway_policy(INSIDE_LINE, &format!("{AUTH_GROUP_LINES}\n{ca}\ncrl = {crl}"), &user_lines())
    };
    let ca = format!("ca = {CA}");
    let settings = parse_gateway_settings(&policy_with(&ca, CRL));
    let revoked = &settings.auth_group("staff").unwrap().revoked_certificates;
    let revoked_id = crate::certificate_id(CA_NAME_DER, &[0, 0x0a, 0x0b]);
    assert!(revoked.len() == 1 && revoked.contains(&revoked_id), "{revoked:?}");
    assert!(errors(&policy_with("", CRL))[0].contains("has no effect without `ca`"));
    for (crl, expected) in [
        (CA.to_owned(), "not a valid revocation list"),
        (CRL.replace("MIHEMGsC", "MIHEMGsD"), "a corrupt revocation list"),
        ("\"\"".to_owned(), "no revocation list in PEM format"),
    ] {
        let found = errors(&policy_with(&ca, &crl));
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}

fn policy_with_crl(crl: Option<&str>) -> String {
    let crl = crl.map(|crl| format!("crl = {crl}")).unwrap_or_default();
    gateway_policy(INSIDE_LINE, &format!("{AUTH_GROUP_LINES}\nca = {CA}\n{crl}"), &user_lines())
}

/// Fails if there is no warning for a missing CRL, an expired CRL or a CRL from another CA. The operator
/// would wrongly believe that revoked clients are locked out.
#[test]
fn missing_expired_or_foreign_crl_warns() {
    let (in_2030, in_2200) = (1_900_000_000, 7_300_000_000);
    for (crl, now, expected) in [
        (Some(CRL), in_2030, &[][..]),
        (Some(INDIRECT_CRL), in_2030, &[]),
        (None, in_2030, &["no revocation list for `CN=machines`"]),
        (Some(CRL), in_2200, &["an expired revocation list for `CN=machines`"]),
        (
            Some(FOREIGN_CRL),
            in_2030,
            &["no revocation list for `CN=machines`", "`CN=printers`, but that CA is not in `ca`"],
        ),
    ] {
        let report = crate::check_at_time(&policy_with_crl(crl), "p", now);
        assert!(report.parsed_policy.is_some(), "it locks nobody out: {:?}", report.errors);
        let found: Vec<_> = report.warnings.iter().filter(|it| it.message.contains("revocation")).collect();
        assert_eq!(found.len(), expected.len(), "{found:?}");
        assert!(expected.iter().all(|part| found.iter().any(|it| it.message.contains(part))), "{found:?}");
    }
}

/// Fails if an entry is attributed to the wrong CA, or if an entry that reinstates a certificate revokes it.
#[test]
fn indirect_crl_revokes_and_delta_is_rejected() {
    let revoked = |report: crate::CheckReport| {
        report.parsed_policy.unwrap().gateway.unwrap().auth_groups[0].revoked_certificates.clone()
    };
    let certificate_ids =
        |serials: &[u8]| serials.iter().map(|n| crate::certificate_id(CA_NAME_DER, &[*n])).collect();
    assert_eq!(*revoked(crate::check(&policy_with_crl(Some(INDIRECT_CRL)), "p")), certificate_ids(&[7, 8]));
    assert!(errors(&policy_with_crl(Some(DELTA_CRL)))[0].contains("contains a delta CRL"));
    // A policy that was committed under an earlier release is still accepted.
    assert_eq!(
        *revoked(crate::check_committed_policy(&policy_with_crl(Some(DELTA_CRL)), "p")),
        certificate_ids(&[7])
    );
}
