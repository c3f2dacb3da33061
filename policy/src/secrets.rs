//! Redacts and encrypts the password hashes and preshared keys in a policy's text.
//!
//! Permission to read a policy must not enable password guessing, so [`redact`] replaces each secret with a
//! placeholder such as `"hidden:1a2b3c4d"`. The digits come from the SHA-256 of the secret, so a diff still
//! shows that it changed. An exported policy can be applied again, because [`restore_secrets`] restores the secrets.
//! All other bytes stay unchanged.
//!
//! Witnesses also store the Raft log, so secrets in the log are encrypted as `"sealed:1a2b3c4d:..."`, with
//! the same digits. The caller supplies the encryption and decryption.

use crate::diagnostic::Diagnostic;
use crate::fields::array_elements_or_single_value;
use crate::location::quote_for_message;
use crate::report::DiagnosticCollector;
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use toml::de::DeTable;

const REDACTED_SECRET_PREFIX: &str = "hidden:";
const SEALED_VALUE_PREFIX: &str = "sealed:";
/// Number of hexadecimal digits in a secret's fingerprint, which follows `hidden:` or `sealed:`.
const FINGERPRINT_DIGITS: usize = 8;

/// A kind of secret: the TOML table path and key under which it is stored, and the wording for diagnostics.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SecretKind {
    table_path: &'static [&'static str],
    toml_key: &'static str,
    description: &'static str,
    diagnostic_help: &'static str,
}

const SECRET_KINDS: [SecretKind; 2] = [
    SecretKind {
        table_path: &["user"],
        toml_key: "password",
        description: "password hash for user",
        diagnostic_help: "enter the real hash, or generate a new hash with `tidegate gateway hash-password`",
    },
    SecretKind {
        table_path: &["wireguard", "peer"],
        toml_key: "preshared_key",
        description: "preshared key for peer",
        diagnostic_help: "keep the peer's name or its public key, or enter the real preshared key from the peer's \
                          file or from `tidegate policy backup`",
    },
];

/// A secret found in one table.
struct Secret<'t> {
    kind: &'static SecretKind,
    /// The `name` of the user or WireGuard peer that has the secret.
    user_or_peer_name: &'t str,
    /// The `public_key` of a WireGuard peer.
    public_key: Option<&'t str>,
    value: &'t str,
    /// The value's byte range, including its quotes.
    span: Range<usize>,
}

/// Returns true if the value is a `hidden:` placeholder.
pub(super) fn is_redacted(value: &str) -> bool {
    value.strip_prefix(REDACTED_SECRET_PREFIX).is_some_and(|digits| {
        digits.len() == FINGERPRINT_DIGITS && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// Splits an encrypted (`sealed:`) value into its fingerprint and its ciphertext.
fn split_fingerprint_and_ciphertext(value: &str) -> Option<(&str, &str)> {
    value.strip_prefix(SEALED_VALUE_PREFIX)?.split_once(':')
}

pub(super) fn is_sealed(value: &str) -> bool {
    split_fingerprint_and_ciphertext(value).is_some()
}

/// Returns a short fingerprint that distinguishes secrets without revealing them.
fn fingerprint(secret: &str) -> String {
    let digest = Sha256::digest(secret.as_bytes());
    digest.iter().take(FINGERPRINT_DIGITS / 2).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the `hidden:` placeholder for a plain or encrypted secret.
fn redacted_placeholder(value: &str) -> String {
    let digits = split_fingerprint_and_ciphertext(value)
        .map_or_else(|| fingerprint(value), |(digits, _)| digits.to_owned());
    format!("{REDACTED_SECRET_PREFIX}{digits}")
}

/// Returns false if the text contains neither `password` nor `preshared_key`. This cheap check avoids parsing
/// the text.
fn may_have_secrets(text: &str) -> bool {
    SECRET_KINDS.iter().any(|kind| text.contains(kind.toml_key))
}

/// Returns every secret in a policy, in text order.
fn find_secrets<'t>(document: &'t DeTable<'_>) -> Vec<Secret<'t>> {
    let secrets_of_kind = |kind: &'static SecretKind| {
        let subtables = |tables: Vec<&'t DeTable<'_>>, key: &&str| {
            let values = tables
                .into_iter()
                .filter_map(|table| table.get(*key))
                .flat_map(array_elements_or_single_value);
            values.filter_map(|value| value.get_ref().as_table()).collect()
        };
        kind.table_path.iter().fold(vec![document], subtables).into_iter().filter_map(move |table| {
            let secret = table.get(kind.toml_key)?;
            let text_of = |key: &str| table.get(key).and_then(|value| value.get_ref().as_str());
            Some(Secret {
                kind,
                user_or_peer_name: text_of("name").unwrap_or_default(),
                public_key: text_of("public_key"),
                value: secret.get_ref().as_str()?,
                span: secret.span(),
            })
        })
    };
    let mut found: Vec<_> = SECRET_KINDS.iter().flat_map(secrets_of_kind).collect();
    found.sort_by_key(|secret| secret.span.start);
    found
}

/// Replaces byte ranges of the text. The ranges must be sorted and disjoint.
fn replace_ranges(text: &str, replacements: impl IntoIterator<Item = (Range<usize>, String)>) -> String {
    let (mut out, mut copied_up_to) = (String::with_capacity(text.len()), 0);
    for (span, replacement) in replacements {
        out.push_str(&text[copied_up_to..span.start]);
        out.push_str(&replacement);
        copied_up_to = span.end;
    }
    out + &text[copied_up_to..]
}

/// Replaces each secret with a placeholder. Text that is not valid TOML is redacted with [`redact_lines`]
/// instead. Use this for any policy text that is shown outside the process.
pub fn redact(text: &str) -> Cow<'_, str> {
    if !may_have_secrets(text) {
        return Cow::Borrowed(text);
    }
    let Ok(document) = DeTable::parse(text) else { return Cow::Owned(redact_lines(text)) };
    let found = find_secrets(document.get_ref());
    let unredacted = found.into_iter().filter(|secret| !is_redacted(secret.value));
    Cow::Owned(replace_ranges(
        text,
        unredacted.map(|p| (p.span, format!("\"{}\"", redacted_placeholder(p.value)))),
    ))
}

/// Replaces each secret with the result of `transform`, or keeps it if that is `None`.
fn map_secrets(text: &str, transform: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    if !may_have_secrets(text) {
        return Cow::Borrowed(text);
    }
    let Ok(document) = DeTable::parse(text) else { return Cow::Borrowed(text) };
    let found = find_secrets(document.get_ref()).into_iter();
    let replacements = found.filter_map(|p| Some((p.span, format!("\"{}\"", transform(p.value)?))));
    match replacements.collect::<Vec<_>>() {
        replacements if replacements.is_empty() => Cow::Borrowed(text),
        replacements => Cow::Owned(replace_ranges(text, replacements)),
    }
}

/// Encrypts the secrets for the Raft log. `seal` returns the ciphertext of one secret; if it returns `None`,
/// that secret stays unencrypted. Text that is not valid TOML is returned unchanged.
pub fn encrypt_secrets(text: &str, seal: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    map_secrets(text, |value| {
        let is_plaintext = !is_redacted(value) && !is_sealed(value);
        is_plaintext
            .then(|| seal(value))
            .flatten()
            .map(|secret| format!("{SEALED_VALUE_PREFIX}{}:{secret}", fingerprint(value)))
    })
}

/// Decrypts the secrets that [`encrypt_secrets`] encrypted. A secret that `decrypt` cannot decrypt stays sealed and
/// authenticates nobody.
pub fn unseal(text: &str, decrypt: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    map_secrets(text, |value| decrypt(split_fingerprint_and_ciphertext(value)?.1))
}

/// Returns the offset at which a secret may start in a line, and the TOML key of that kind of secret. The
/// line need not be valid TOML.
fn find_secret_start(line: &str) -> Option<(usize, &'static str)> {
    let markers = [("password", "password"), ("$argon2", "password"), ("preshared", "preshared_key")];
    let lower = line.to_ascii_lowercase();
    markers.into_iter().filter_map(|(marker, key)| Some((lower.find(marker)?, key))).min()
}

/// Redacts a possibly invalid text so that diagnostics can quote it. Truncates each line where a secret may
/// start, and preserves line numbers.
pub fn redact_lines(text: &str) -> String {
    let redact_line = |line: &str| {
        find_secret_start(line)
            .map_or(line.to_owned(), |(offset, key)| format!("{}{key} hidden", &line[..offset]))
    };
    text.split('\n').map(redact_line).collect::<Vec<_>>().join("\n")
}

/// Removes long fragments of secrets from diagnostics, because diagnostics are logged. This covers errors
/// such as an unquoted secret.
pub(super) fn redact_diagnostics(diagnostics: &mut [Diagnostic], text: &str) {
    const SECRET_FRAGMENT_BYTES_MIN: usize = 12;
    let lines: Vec<&str> = if diagnostics.is_empty() { Vec::new() } else { text.split('\n').collect() };
    for diagnostic in diagnostics {
        let line = lines.get((diagnostic.line as usize).wrapping_sub(1));
        let Some(secret) = line.and_then(|line| line.get(find_secret_start(line)?.0..)) else { continue };
        for message in std::iter::once(&mut diagnostic.message).chain(&mut diagnostic.suggestion) {
            let runs = message.split(|it: char| !it.is_ascii_alphanumeric() && !matches!(it, '+' | '/'));
            let is_secret = |run: &&str| {
                run.len() >= SECRET_FRAGMENT_BYTES_MIN
                    && secret.contains(run)
                    && find_secret_start(run).is_none()
            };
            *message =
                runs.filter(is_secret).fold(message.clone(), |message, run| message.replace(run, "..."));
        }
    }
}

/// Restores the secrets that [`redact`] removed, from the entries with the same name or public key in the
/// active policy `active_text`. `file_name` is used in diagnostics.
///
/// # Errors
/// Returns a diagnostic for each placeholder that matches no secret in the active policy.
pub fn restore_secrets<'t>(
    text: &'t str,
    file_name: &str,
    active_text: Option<&str>,
) -> Result<Cow<'t, str>, Vec<Diagnostic>> {
    if !text.contains(REDACTED_SECRET_PREFIX) {
        return Ok(Cow::Borrowed(text));
    }
    // The policy check reports invalid TOML later.
    let Ok(document) = DeTable::parse(text) else { return Ok(Cow::Borrowed(text)) };
    let active_text = active_text.unwrap_or_default();
    let known = DeTable::parse(active_text).ok();
    let known = known.as_ref().map(|document| find_secrets(document.get_ref())).unwrap_or_default();
    let by_public_key: BTreeMap<_, &Secret<'_>> =
        known.iter().filter_map(|it| Some(((it.kind, it.public_key?), it))).collect();
    let by_name: BTreeMap<_, &Secret<'_>> =
        known.iter().map(|it| ((it.kind, it.user_or_peer_name), it)).collect();
    let mut r = DiagnosticCollector::new(text, file_name);
    let mut replacements = Vec::new();
    for Secret { kind, user_or_peer_name, public_key, value, span } in
        find_secrets(document.get_ref()).into_iter().filter(|it| is_redacted(it.value))
    {
        let owners = [
            by_name.get(&(kind, user_or_peer_name)),
            public_key.and_then(|key| by_public_key.get(&(kind, key))),
        ];
        match owners.into_iter().flatten().find(|known| redacted_placeholder(known.value) == value) {
            // Copy the original spelling, so that an unedited export restores to the identical text.
            Some(known) => replacements.push((span, active_text[known.span.clone()].to_owned())),
            None => {
                let message = format!(
                    "the {} {} is missing. `tidegate policy export` replaced it with \"hidden:...\", and \
                     the active policy has no matching secret",
                    kind.description,
                    quote_for_message(user_or_peer_name)
                );
                r.error(span.start, message, kind.diagnostic_help.to_string());
            }
        }
    }
    if r.has_errors() {
        return Err(r.into_errors_and_warnings().0);
    }
    Ok(Cow::Owned(replace_ranges(text, replacements)))
}
