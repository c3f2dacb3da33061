//! Parsing of tunnel requests, and encoding of error responses.

use crate::gatekeeper::{Proof, Refusal, TunnelKind};
use crate::h3::fields::Fields;
use crate::h3::frames::{DATA, write_frame};
use data_encoding::BASE64;
use rustls::pki_types::CertificateDer;
use tidegate_gateway::token::NAME_BYTES_MAX;

/// Path prefix of tunnel requests (RFC 9484 section 3). The target and the IP protocol follow it.
const PATH: &str = "/.well-known/masque/ip/";

/// A parsed tunnel request.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) proof: Proof,
    pub(super) app: Option<String>,
    pub(super) federation: Option<String>,
    pub(super) device: Option<String>,
    pub(super) kind: Option<TunnelKind>,
    /// True if the client sent a header that shows support for Tidegate's extensions. Other clients get no
    /// reconnect seed, because they may treat an unknown capsule as an error.
    pub(super) takes_seed: bool,
    /// True if the client requested DNS settings with the `Tidegate-DNS` header.
    pub(super) asks_dns: bool,
}

/// An HTTP error response to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Denial {
    pub(super) status: u16,
    /// An additional header, as name and value.
    field: Option<(&'static str, String)>,
    /// Human-readable message for the response body.
    sentence: String,
}

impl Denial {
    pub(super) fn new(status: u16, sentence: impl Into<String>) -> Denial {
        Denial { status, field: None, sentence: sentence.into() }
    }

    fn with(self, name: &'static str, value: impl Into<String>) -> Denial {
        Denial { field: Some((name, value.into())), ..self }
    }

    /// Encodes the complete response as a HEADERS frame and a DATA frame.
    pub(super) fn write(&self) -> Vec<u8> {
        let mut fields = Fields::default();
        fields.set(":status", self.status.to_string());
        fields.set("content-type", "text/plain; charset=utf-8");
        if let Some((name, value)) = &self.field {
            fields.set(name, value);
        }
        let mut out = Vec::new();
        fields.write(&mut out);
        write_frame(&mut out, DATA, format!("{}\n", self.sentence).as_bytes());
        out
    }
}

impl From<Refusal> for Denial {
    fn from(refusal: Refusal) -> Denial {
        match refusal {
            Refusal::Unauthorized => Denial::new(401, "credentials are missing or were rejected")
                .with("www-authenticate", "Basic realm=\"tidegate\""),
            Refusal::NotAllowed(sentence) => Denial::new(403, sentence),
            Refusal::TooMany { retry_after } => {
                // Round up, because a retry that comes too early would be refused again.
                let seconds = retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0);
                Denial::new(429, "too many failed login attempts").with("retry-after", seconds.to_string())
            }
            Refusal::Unavailable(sentence) => Denial::new(503, sentence),
        }
    }
}

/// Parses and validates a request. `chain` is the client's certificate chain from the TLS handshake.
pub(super) fn read(fields: &Fields, chain: Option<Vec<CertificateDer<'static>>>) -> Result<Asked, Denial> {
    check_target(fields)?;
    let proof = match (fields.get("authorization"), chain) {
        (Some(text), _) => read_authorization(text)?,
        (None, Some(chain)) => Proof::Certificate(chain),
        (None, None) => Proof::Nothing,
    };
    let kind = match fields.get("tidegate-tunnel") {
        None => None,
        Some("app") => Some(TunnelKind::App),
        Some("full") => Some(TunnelKind::Full),
        Some(_) => return Err(Denial::new(400, "the `tidegate-tunnel` header must be `app` or `full`")),
    };
    let name = |field: &str| match fields.get(field) {
        Some(name) if !is_name(name) => Err(Denial::new(
            400,
            format!(
                "the {field} header must be 1 to {NAME_BYTES_MAX} bytes long and contain no control \
                 characters"
            ),
        )),
        name => Ok(name.map(str::to_owned)),
    };
    let ours = ["tidegate-app", "tidegate-federation", "tidegate-device", "tidegate-tunnel"];
    Ok(Asked {
        takes_seed: ours.iter().any(|field| fields.get(field).is_some()),
        asks_dns: fields.get("tidegate-dns") == Some("?1"),
        proof,
        app: name("tidegate-app")?,
        federation: name("tidegate-federation")?,
        device: name("tidegate-device")?,
        kind,
    })
}

fn check_target(fields: &Fields) -> Result<(), Denial> {
    let scope = fields.get(":path").unwrap_or_default().strip_prefix(PATH);
    if fields.get(":method") != Some("CONNECT") {
        return Err(match scope {
            None => Denial::new(
                404,
                format!(
                    "this server only provides tunnels; send a CONNECT request for the literal path `{PATH}*/*/`"
                ),
            ),
            Some(_) => {
                Denial::new(405, "tunnel requests must use the CONNECT method").with("allow", "CONNECT")
            }
        });
    }
    if fields.get(":protocol") != Some("connect-ip") {
        return Err(Denial::new(501, "only the connect-ip protocol is supported"));
    }
    // A path without the `PATH` prefix is treated as a request for a tunnel to any target and IP protocol.
    let Some(scope) = scope else { return Ok(()) };
    match scope.replace("%2A", "*").replace("%2a", "*").as_str() {
        "*/*/" => Ok(()),
        _ => Err(Denial::new(
            501,
            format!(
                "this gateway does not support tunnels that are limited to a specific target or IP \
                 protocol; request the path `{PATH}*/*/` instead"
            ),
        )),
    }
}

fn read_authorization(text: &str) -> Result<Proof, Denial> {
    let (scheme, rest) = text.split_once(' ').unwrap_or((text, ""));
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("tidegate-token") {
        return Ok(Proof::Token(rest.to_owned()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        // Treat other schemes as missing credentials. The 401 response names the supported scheme.
        return Ok(Proof::Nothing);
    }
    let decoded = BASE64.decode(rest.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    match decoded.as_deref().and_then(|text| text.split_once(':')) {
        Some((user, password)) => {
            Ok(Proof::Password { user: user.to_owned(), password: password.to_owned() })
        }
        None => {
            Err(Denial::new(400, "the authorization header must contain user:password in Base64 (RFC 7617)"))
        }
    }
}

pub(crate) fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(changes: &[(&str, &str)]) -> Fields {
        let mut fields = Fields::default();
        let usual =
            [(":method", "CONNECT"), (":protocol", "connect-ip"), (":path", "/.well-known/masque/ip/*/*/")];
        for (name, value) in usual.iter().chain(changes) {
            fields.set(name, *value);
        }
        fields
    }

    #[test]
    fn requests_are_read_or_refused_with_a_status() {
        // Fails if a check is missing, so that its request is accepted or gets a different status.
        let long = "a".repeat(64);
        for (name, value, status) in [
            (":path", "/.well-known/masque/ip/10.0.0.1/*/", 501),
            (":path", "/.well-known/masque/ip/*/17/", 501),
            (":method", "GET", 405),
            (":protocol", "connect-udp", 501),
            ("tidegate-tunnel", "half", 400),
            ("tidegate-app", "", 400),
            ("tidegate-device", &long, 400),
            ("tidegate-federation", "a\nb", 400),
            ("authorization", "Basic ???", 400),
            ("authorization", "Basic dXNlcg==", 400),
        ] {
            let denial = read(&request(&[(name, value)]), None).map(|_| ());
            assert_eq!(denial.map_err(|denial| denial.status), Err(status), "{name}: {value}");
        }
        let page = read(&request(&[(":method", "GET"), (":path", "/")]), None);
        assert_eq!(page.map(|_| ()).map_err(|denial| denial.status), Err(404));
        // Some clients support only a fixed URL without template variables.
        let plain = read(&request(&[(":path", "/vpn")]), Some(Vec::new())).unwrap();
        assert!(!plain.takes_seed && !plain.asks_dns);
        let fields = request(&[
            (":path", "/.well-known/masque/ip/%2A/%2a/"),
            ("authorization", "basic dXNlcjpwYTpzcw=="),
            ("tidegate-app", "mäil"),
        ]);
        let asked = read(&fields, Some(Vec::new())).unwrap();
        assert!(asked.app.as_deref() == Some("mäil") && asked.takes_seed);
        let Proof::Password { user, password } = asked.proof else { panic!("{:?}", asked.proof) };
        assert_eq!((user.as_str(), password.as_str()), ("user", "pa:ss"));
    }
}
