//! Maps client certificates to authentication groups by their CA, and checks revocation lists (B2).

use super::credentials::Refused;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_gateway::login::{CAS_ABOVE_MAX, Fingerprint, Login, fingerprint};
use tidegate_gateway::token::NAME_BYTES_MAX;
use tidegate_policy::certificate_id;
use tidegate_rules::{CertificateId, GatewaySettings};
use x509_parser::prelude::{FromDer, X509Certificate};

/// An authentication group that admits clients with a certificate from its CA.
struct CertificateGroup {
    name: Arc<str>,
    ca: Fingerprint,
    revoked: Arc<BTreeSet<CertificateId>>,
    /// The group's CA certificates, except those that are revoked or have a revoked issuer.
    authorities: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// All authentication groups that have a CA.
#[derive(Default)]
pub(super) struct CertificateGroups {
    groups: Vec<CertificateGroup>,
}

impl CertificateGroups {
    /// Builds the groups from the gateway settings. A group with an unusable CA admits no certificate, and an
    /// error message is returned for each such group.
    pub(super) fn new(settings: &GatewaySettings) -> (CertificateGroups, Vec<String>) {
        let (mut all, mut unusable) = (CertificateGroups::default(), Vec::new());
        for group in &settings.auth_groups {
            let Some(ca) = &group.ca else { continue };
            if let Err(why) = all.add(&group.name, ca, &group.revoked) {
                unusable.push(format!(
                    "VPN users in [[auth_group]] `{}` cannot log in with certificates, because the group's \
                     CA is unusable: {why}",
                    group.name
                ));
            }
        }
        (all, unusable)
    }

    fn add(
        &mut self,
        name: &Arc<str>,
        ca: &str,
        revoked: &Arc<BTreeSet<CertificateId>>,
    ) -> Result<(), String> {
        // Sort revoked certificates last, so that a CA reissued under the same name takes precedence.
        let mut all = certificates(ca)?;
        all.sort_by_key(|certificate| is_in(revoked, certificate));
        let is_good = |it: &&CertificateDer<'_>| {
            !is_in(revoked, it) && !above(it, all.iter()).iter().any(|id| revoked.contains(id))
        };
        let authorities: Vec<_> = all.iter().filter(is_good).cloned().collect();
        let mut roots = RootCertStore::empty();
        for certificate in &authorities {
            roots.add(certificate.clone()).map_err(|e| e.to_string())?;
        }
        if roots.is_empty() {
            return Err("the CA certificate is listed as revoked in `crl` under [[auth_group]]".to_owned());
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        self.groups.push(CertificateGroup {
            name: name.clone(),
            ca: fingerprint(ca),
            revoked: revoked.clone(),
            authorities,
            verifier: verifier.map_err(|e| e.to_string())?,
        });
        Ok(())
    }

    /// Verifies a client's chain. Returns the group whose CA issued it, the user name in the certificate, and
    /// the `Login` to store. Neither the certificate nor an intermediate CA may be revoked.
    pub(super) fn find(&self, chain: &[CertificateDer<'static>]) -> Result<(String, String, Login), Refused> {
        let user = chain.first().and_then(subject);
        let refused = |why: &str| Refused::new(user.as_deref().unwrap_or_default(), why);
        let (own, others) = chain.split_first().ok_or_else(|| refused("the client sent no certificate"))?;
        let id = identify(own).ok_or_else(|| refused("cannot parse the client certificate"))?;
        let mut why = refused("no [[auth_group]] trusts the CA that issued the client certificate");
        for group in &self.groups {
            // Ignore revoked intermediates, because there may be another path to the group's CA.
            let (revoked, others): (Vec<_>, Vec<_>) =
                others.iter().cloned().partition(|it| is_in(&group.revoked, it));
            match group.verifier.verify_client_cert(own, &others, UnixTime::now()) {
                Ok(_) if group.revoked.contains(&id) => {
                    return Err(refused("the client certificate is revoked"));
                }
                Ok(_) => {
                    let user = user.clone().ok_or_else(|| {
                        refused(
                            "the common name of the client certificate is missing or is not a valid user \
                             name",
                        )
                    })?;
                    let mut issuers = above(own, others.iter().chain(&group.authorities)).into_iter();
                    let above = [(); CAS_ABOVE_MAX].map(|()| issuers.next());
                    return Ok((
                        group.name.to_string(),
                        user,
                        Login::Certificate { ca: group.ca, id, above },
                    ));
                }
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) if revoked.is_empty() => {}
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                    why = refused("the CA that issued the client certificate is revoked");
                }
                Err(error) => why = refused(&error.to_string()),
            }
        }
        Err(why)
    }

    /// Returns the unrevoked CA certificates of all groups.
    pub(super) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.groups.iter().flat_map(|group| group.authorities.clone()).collect()
    }
}

/// Parses the certificates in a PEM text. Fails if there are none.
pub(super) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match all {
        Ok(all) if all.is_empty() => Err("the value contains no PEM certificate".to_owned()),
        Ok(all) => Ok(all),
        Err(error) => Err(error.to_string()),
    }
}

fn identify(certificate: &CertificateDer<'_>) -> Option<CertificateId> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate_id(certificate.issuer().as_raw(), certificate.raw_serial()))
}

/// Returns the IDs of a certificate's issuers within `among`, nearest first. Matches by name only and does
/// not verify signatures.
fn above<'a>(
    certificate: &CertificateDer<'_>,
    among: impl Iterator<Item = &'a CertificateDer<'static>>,
) -> Vec<CertificateId> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let mut among: Vec<_> = among.filter_map(|it| Some(X509Certificate::from_der(it).ok()?.1)).collect();
    let (mut name, mut found) = (certificate.issuer().as_raw().to_vec(), Vec::new());
    while let Some(place) = among.iter().position(|it| it.subject().as_raw() == name) {
        let ca = among.remove(place);
        found.push(certificate_id(ca.issuer().as_raw(), ca.raw_serial()));
        if ca.issuer().as_raw() == name {
            break;
        }
        name = ca.issuer().as_raw().to_vec();
    }
    found
}

fn is_in(revoked: &BTreeSet<CertificateId>, certificate: &CertificateDer<'_>) -> bool {
    identify(certificate).is_some_and(|id| revoked.contains(&id))
}

/// Returns the certificate's common name if it is a valid user name.
fn subject(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    let fits = !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
    fits.then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    type Authority = Issuer<'static, KeyPair>;

    /// Issues a CA certificate with the given name, self-signed if `by` is `None`.
    fn issue(name: &str, by: Option<&Authority>) -> (CertificateDer<'static>, String, Authority) {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = match by {
            Some(by) => params.signed_by(&key, by).unwrap(),
            None => params.self_signed(&key).unwrap(),
        };
        (certificate.der().clone(), certificate.pem(), Issuer::new(params, key))
    }

    /// Fails if a revoked CA still admits its clients, or if it locks out clients that have another valid
    /// path.
    #[test]
    fn a_revoked_certificate_anywhere_in_the_chain_refuses() {
        let (root_der, root_pem, root) = issue("root", None);
        let (laptops, laptops_pem, by_laptops) = issue("laptops", Some(&root));
        let (renewed, ..) = issue("other", Some(&root));
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "ann");
        let ann = params.signed_by(&KeyPair::generate().unwrap(), &by_laptops).unwrap().der().clone();
        let chain = [ann.clone(), laptops.clone(), renewed.clone()];
        for (revoked, why) in [
            (None, None),
            (Some(&renewed), None),
            (Some(&ann), Some("the client certificate is revoked")),
            (Some(&laptops), Some("the CA that issued the client certificate is revoked")),
        ] {
            let mut groups = CertificateGroups::default();
            let list: BTreeSet<_> = revoked.into_iter().filter_map(identify).collect();
            groups.add(&"staff".into(), &root_pem, &Arc::new(list)).unwrap();
            let found = groups.find(&chain);
            assert_eq!(found.as_ref().err().map(|it| &*it.why), why);
            let name = found.map_or_else(|it| it.user, |(_, user, _)| user);
            assert_eq!(name, "ann", "also the log says who it was");
        }
        let mut groups = CertificateGroups::default();
        groups.add(&"staff".into(), &root_pem, &Arc::default()).unwrap();
        let Ok((.., Login::Certificate { above, .. })) = groups.find(&chain) else { panic!("no login") };
        assert_eq!(above, [identify(&laptops), identify(&root_der), None, None], "their end is hers");

        // The policy contains all three CAs, and the middle one is revoked.
        let (_, lowest_pem, _) = issue("lowest", Some(&by_laptops));
        let (all, list) = (format!("{lowest_pem}{laptops_pem}{root_pem}"), identify(&laptops).into_iter());
        let mut groups = CertificateGroups::default();
        groups.add(&"staff".into(), &all, &Arc::new(list.collect())).unwrap();
        assert_eq!(groups.authorities(), std::slice::from_ref(&root_der));

        let list = Arc::new(identify(&root_der).into_iter().collect());
        let why = CertificateGroups::default().add(&"staff".into(), &root_pem, &list).unwrap_err();
        assert!(why.contains("listed as revoked in `crl`"), "{why}");
        let stranger = CertificateGroups::default().find(&chain).unwrap_err();
        assert!(stranger.why.contains("no [[auth_group]]"), "{stranger:?}");
    }
}
