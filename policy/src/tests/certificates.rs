//! Tests the `ca` and `crl` keys of an `[[auth_group]]`.

use super::gateway::{GROUP, INSIDE, errors, policy, read, user};

/// The DER encoding of the name `CN=machines`.
const MACHINES: &[u8] = b"0\x131\x110\x0f\x06\x03U\x04\x03\x0c\x08machines";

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
const DELTA: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIHWMIGJAgEBMAUGAytlcDATMREwDwYDVQQDDAhtYWNoaW5lcxcNMjYwMTAxMDAw
MDAwWhcNNDAwMTAxMDAwMDAwWjA3MCECAgoLFw0yNjAxMDEwMDAwMDBaMAwwCgYD
VR0VBAMKAQgwEgIBBxcNMjYwMTAxMDAwMDAwWqARMA8wDQYDVR0bAQH/BAMCAQEw
BQYDK2VwA0EAdhKedWK4I3uq16sagOCqCvaNrMv9dezMFWkLiBQPllMX/+b+2uDh
u2HYxLH2dcs0xveDpdWQvIuul66p6/uUAw==
-----END X509 CRL-----
\"\"\"";
/// An indirect CRL from `clerk` that revokes certificates 07 and 08 of `machines`.
const INDIRECT: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIHtMIGgAgEBMAUGAytlcDAQMQ4wDAYDVQQDDAVjbGVyaxcNMjYwMTAxMDAwMDAw
WhcNNDAwMTAxMDAwMDAwWjBPMDkCAQcXDTI2MDEwMTAwMDAwMFowJTAjBgNVHR0B
Af8EGTAXpBUwEzERMA8GA1UEAwwIbWFjaGluZXMwEgIBCBcNMjYwMTAxMDAwMDAw
WqATMBEwDwYDVR0cAQH/BAUwA4QB/zAFBgMrZXADQQCOAp0gjb74uxe5H1s8mLmV
8BgE4Hejvzg4n/VT1jjjxqI3xOei0Jc14A37FZnNNiZfbJt/pknLMAZyDy2zk0oG
-----END X509 CRL-----
\"\"\"";
/// A CRL from the unrelated CA `printers`.
const FOREIGN: &str = "\"\"\"
-----BEGIN X509 CRL-----
MIGfMFMCAQEwBQYDK2VwMBMxETAPBgNVBAMMCHByaW50ZXJzFw0yNjAxMDEwMDAw
MDBaFw00MDAxMDEwMDAwMDBaMBQwEgIBBxcNMjYwMTAxMDAwMDAwWjAFBgMrZXAD
QQB83Ao6FD1NrpgCX2XDn8xtScuf+TMjq4uu854M0Rv6SrhPRZ0Ydw5hg91BJgbB
XXqrKJm/RwZW46GYXmcVjqAC
-----END X509 CRL-----
\"\"\"";

/// A CA with a P-521 key.
const ODD_CA: &str = "\"\"\"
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
fn a_ca_that_no_gateway_can_check_is_refused() {
    for (ca, is_odd) in [(CA, false), (ODD_CA, true)] {
        let report = crate::check(&policy(INSIDE, &format!("{GROUP}\nca = {ca}"), &user()), "p");
        assert_eq!(report.errors.iter().any(|it| it.message.contains("unsupported elliptic curve")), is_odd);
    }
}

/// Fails if a CRL is ignored or revokes the wrong certificate, or if a corrupt CRL is treated as empty.
#[test]
fn revocation_lists_take_certificates_back() {
    let with = |ca: &str, crl: &str| policy(INSIDE, &format!("{GROUP}\n{ca}\ncrl = {crl}"), &user());
    let ca = format!("ca = {CA}");
    let settings = read(&with(&ca, CRL));
    let revoked = &settings.auth_group("staff").unwrap().revoked;
    let one = crate::certificate_id(MACHINES, &[0, 0x0a, 0x0b]);
    assert!(revoked.len() == 1 && revoked.contains(&one), "{revoked:?}");
    assert!(errors(&with("", CRL))[0].contains("has no effect without `ca`"));
    for (crl, says) in [
        (CA.to_owned(), "not a valid revocation list"),
        (CRL.replace("MIHEMGsC", "MIHEMGsD"), "a corrupt revocation list"),
        ("\"\"".to_owned(), "no revocation list in PEM format"),
    ] {
        let found = errors(&with(&ca, &crl));
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
    }
}

fn with_list(crl: Option<&str>) -> String {
    let crl = crl.map(|crl| format!("crl = {crl}")).unwrap_or_default();
    policy(INSIDE, &format!("{GROUP}\nca = {CA}\n{crl}"), &user())
}

/// Fails if there is no warning for a missing CRL, an expired CRL or a CRL from another CA. The operator
/// would wrongly believe that revoked clients are locked out.
#[test]
fn lists_that_are_missing_old_or_of_another_ca_are_named() {
    let (in_2030, in_2200) = (1_900_000_000, 7_300_000_000);
    for (crl, now, says) in [
        (Some(CRL), in_2030, &[][..]),
        (Some(INDIRECT), in_2030, &[]),
        (None, in_2030, &["no revocation list for `CN=machines`"]),
        (Some(CRL), in_2200, &["an expired revocation list for `CN=machines`"]),
        (
            Some(FOREIGN),
            in_2030,
            &["no revocation list for `CN=machines`", "`CN=printers`, but that CA is not in `ca`"],
        ),
    ] {
        let report = crate::check_at(&with_list(crl), "p", now);
        assert!(report.file.is_some(), "it locks nobody out: {:?}", report.errors);
        let found: Vec<_> = report.warnings.iter().filter(|it| it.message.contains("revocation")).collect();
        assert_eq!(found.len(), says.len(), "{found:?}");
        assert!(says.iter().all(|part| found.iter().any(|it| it.message.contains(part))), "{found:?}");
    }
}

/// Fails if an entry is attributed to the wrong CA, or if an entry that reinstates a certificate revokes it.
#[test]
fn indirect_lists_revoke_for_others_and_delta_lists_are_refused() {
    let revoked =
        |report: crate::CheckReport| report.file.unwrap().gateway.unwrap().auth_groups[0].revoked.clone();
    let of = |numbers: &[u8]| numbers.iter().map(|n| crate::certificate_id(MACHINES, &[*n])).collect();
    assert_eq!(*revoked(crate::check(&with_list(Some(INDIRECT)), "p")), of(&[7, 8]));
    assert!(errors(&with_list(Some(DELTA)))[0].contains("contains a delta CRL"));
    // A policy that was committed under an earlier release is still accepted.
    assert_eq!(*revoked(crate::check_agreed(&with_list(Some(DELTA)), "p")), of(&[7]));
}
