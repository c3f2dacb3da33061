//! Redacts and encrypts the password hashes and preshared keys in a policy's text.
//!
//! Permission to read a policy must not enable password guessing, so [`hide`] replaces each secret with a
//! placeholder such as `"hidden:1a2b3c4d"`. The digits come from the SHA-256 of the secret, so a diff still
//! shows that it changed. An exported policy can be applied again, because [`reveal`] restores the secrets.
//! All other bytes stay unchanged.
//!
//! Witnesses also store the Raft log, so secrets in the log are encrypted as `"sealed:1a2b3c4d:..."`, with
//! the same digits. The caller supplies the encryption and decryption.

use crate::diagnostic::Diagnostic;
use crate::fields::each;
use crate::place::quote;
use crate::report::Reporter;
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use toml::de::DeTable;

const MARK: &str = "hidden:";
const SEALED: &str = "sealed:";
/// Number of hexadecimal digits in a secret's fingerprint, which follows `hidden:` or `sealed:`.
const DIGITS: usize = 8;

/// A kind of secret: the TOML table path and key under which it is stored, and the wording for diagnostics.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    tables: &'static [&'static str],
    key: &'static str,
    what: &'static str,
    help: &'static str,
}

const KINDS: [Kind; 2] = [
    Kind {
        tables: &["user"],
        key: "password",
        what: "password hash for user",
        help: "enter the real hash, or generate a new hash with `tidegate gateway hash-password`",
    },
    Kind {
        tables: &["wireguard", "peer"],
        key: "preshared_key",
        what: "preshared key for peer",
        help: "enter the real preshared key; you must also do this when you rename a peer",
    },
];

/// A secret found in one table.
struct Secret<'t> {
    kind: &'static Kind,
    /// The `name` of the user or WireGuard peer that has the secret.
    owner: &'t str,
    value: &'t str,
    /// The value's byte range, including its quotes.
    span: Range<usize>,
}

/// Returns true if the value is a `hidden:` placeholder.
pub(super) fn is_hidden(value: &str) -> bool {
    value.strip_prefix(MARK).is_some_and(|digits| {
        digits.len() == DIGITS && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// Splits an encrypted (`sealed:`) value into its fingerprint and its ciphertext.
fn sealed_parts(value: &str) -> Option<(&str, &str)> {
    value.strip_prefix(SEALED)?.split_once(':')
}

pub(super) fn is_sealed(value: &str) -> bool {
    sealed_parts(value).is_some()
}

/// Returns a short fingerprint that distinguishes secrets without revealing them.
fn digits(hash: &str) -> String {
    let digest = Sha256::digest(hash.as_bytes());
    digest.iter().take(DIGITS / 2).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the `hidden:` placeholder for a plain or encrypted secret.
fn stand_in(value: &str) -> String {
    let digits = sealed_parts(value).map_or_else(|| digits(value), |(digits, _)| digits.to_owned());
    format!("{MARK}{digits}")
}

/// Returns false if the text contains neither `password` nor `preshared_key`. This cheap check avoids parsing
/// the text.
fn may_have_secrets(text: &str) -> bool {
    KINDS.iter().any(|kind| text.contains(kind.key))
}

/// Returns every secret in a policy, in text order.
fn secrets<'t>(document: &'t DeTable<'_>) -> Vec<Secret<'t>> {
    let of_kind = |kind: &'static Kind| {
        let below = |tables: Vec<&'t DeTable<'_>>, key: &&str| {
            let values = tables.into_iter().filter_map(|table| table.get(*key)).flat_map(each);
            values.filter_map(|value| value.get_ref().as_table()).collect()
        };
        kind.tables.iter().fold(vec![document], below).into_iter().filter_map(move |table| {
            let secret = table.get(kind.key)?;
            let owner = table.get("name").and_then(|name| name.get_ref().as_str()).unwrap_or_default();
            Some(Secret { kind, owner, value: secret.get_ref().as_str()?, span: secret.span() })
        })
    };
    let mut found: Vec<_> = KINDS.iter().flat_map(of_kind).collect();
    found.sort_by_key(|secret| secret.span.start);
    found
}

/// Replaces byte ranges of the text. The ranges must be sorted and disjoint.
fn replaced(text: &str, pieces: impl IntoIterator<Item = (Range<usize>, String)>) -> String {
    let (mut out, mut done) = (String::with_capacity(text.len()), 0);
    for (span, piece) in pieces {
        out.push_str(&text[done..span.start]);
        out.push_str(&piece);
        done = span.end;
    }
    out + &text[done..]
}

/// Replaces each secret with a placeholder. Text that is not valid TOML is redacted with [`hide_in_lines`]
/// instead. Use this for any policy text that is shown outside the process.
pub fn hide(text: &str) -> Cow<'_, str> {
    if !may_have_secrets(text) {
        return Cow::Borrowed(text);
    }
    let Ok(document) = DeTable::parse(text) else { return Cow::Owned(hide_in_lines(text)) };
    let found = secrets(document.get_ref());
    let shown = found.into_iter().filter(|secret| !is_hidden(secret.value));
    Cow::Owned(replaced(text, shown.map(|p| (p.span, format!("\"{}\"", stand_in(p.value))))))
}

/// Replaces each secret with the result of `change`, or keeps it if that is `None`.
fn with_secrets(text: &str, change: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    if !may_have_secrets(text) {
        return Cow::Borrowed(text);
    }
    let Ok(document) = DeTable::parse(text) else { return Cow::Borrowed(text) };
    let found = secrets(document.get_ref()).into_iter();
    let pieces = found.filter_map(|p| Some((p.span, format!("\"{}\"", change(p.value)?))));
    match pieces.collect::<Vec<_>>() {
        pieces if pieces.is_empty() => Cow::Borrowed(text),
        pieces => Cow::Owned(replaced(text, pieces)),
    }
}

/// Encrypts the secrets for the Raft log. `seal` returns the ciphertext of one secret; if it returns `None`,
/// that secret stays unencrypted. Text that is not valid TOML is returned unchanged.
pub fn seal(text: &str, seal: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    with_secrets(text, |value| {
        let is_open = !is_hidden(value) && !is_sealed(value);
        is_open.then(|| seal(value)).flatten().map(|secret| format!("{SEALED}{}:{secret}", digits(value)))
    })
}

/// Decrypts the secrets that [`seal`] encrypted. A secret that `open` cannot decrypt stays sealed and
/// authenticates nobody.
pub fn unseal(text: &str, open: impl Fn(&str) -> Option<String>) -> Cow<'_, str> {
    with_secrets(text, |value| open(sealed_parts(value)?.1))
}

/// Returns the offset at which a secret may start in a line, and the TOML key of that kind of secret. The
/// line need not be valid TOML.
fn secret_in(line: &str) -> Option<(usize, &'static str)> {
    let words = [("password", "password"), ("$argon2", "password"), ("preshared", "preshared_key")];
    let lower = line.to_ascii_lowercase();
    words.into_iter().filter_map(|(word, key)| Some((lower.find(word)?, key))).min()
}

/// Redacts a possibly invalid text so that diagnostics can quote it. Truncates each line where a secret may
/// start, and preserves line numbers.
pub fn hide_in_lines(text: &str) -> String {
    let cut = |line: &str| {
        secret_in(line).map_or(line.to_owned(), |(place, key)| format!("{}{key} hidden", &line[..place]))
    };
    text.split('\n').map(cut).collect::<Vec<_>>().join("\n")
}

/// Removes long fragments of secrets from diagnostics, because diagnostics are logged. This covers errors
/// such as an unquoted secret.
pub(super) fn hide_in_findings(findings: &mut [Diagnostic], text: &str) {
    const LONG: usize = 12;
    let lines: Vec<&str> = if findings.is_empty() { Vec::new() } else { text.split('\n').collect() };
    for finding in findings {
        let line = lines.get((finding.line as usize).wrapping_sub(1));
        let Some(secret) = line.and_then(|line| line.get(secret_in(line)?.0..)) else { continue };
        for words in std::iter::once(&mut finding.message).chain(&mut finding.suggestion) {
            let runs = words.split(|it: char| !it.is_ascii_alphanumeric() && !matches!(it, '+' | '/'));
            let is_secret =
                |run: &&str| run.len() >= LONG && secret.contains(run) && secret_in(run).is_none();
            *words = runs.filter(is_secret).fold(words.clone(), |words, run| words.replace(run, "..."));
        }
    }
}

/// Restores the secrets that [`hide`] removed, from the entries with the same names in the active policy
/// `in_force`. `file_name` is used in diagnostics.
///
/// # Errors
/// Returns a diagnostic for each placeholder that matches no secret in the active policy.
pub fn reveal<'t>(
    text: &'t str,
    file_name: &str,
    in_force: Option<&str>,
) -> Result<Cow<'t, str>, Vec<Diagnostic>> {
    if !text.contains(MARK) {
        return Ok(Cow::Borrowed(text));
    }
    // The policy check reports invalid TOML later.
    let Ok(document) = DeTable::parse(text) else { return Ok(Cow::Borrowed(text)) };
    let in_force = in_force.unwrap_or_default();
    let known = DeTable::parse(in_force).ok();
    let known = known.as_ref().map(|document| secrets(document.get_ref())).unwrap_or_default();
    let known: BTreeMap<_, &Secret<'_>> = known.iter().map(|it| ((it.kind, it.owner), it)).collect();
    let mut r = Reporter::new(text, file_name);
    let mut pieces = Vec::new();
    for Secret { kind, owner, value, span } in
        secrets(document.get_ref()).into_iter().filter(|it| is_hidden(it.value))
    {
        match known.get(&(kind, owner)).filter(|known| stand_in(known.value) == value) {
            // Copy the original spelling, so that an unedited export restores to the identical text.
            Some(known) => pieces.push((span, in_force[known.span.clone()].to_owned())),
            None => {
                let message = format!(
                    "the {} {} is missing. `tidegate policy export` replaced it with \"hidden:...\", and \
                     the active policy has no matching secret",
                    kind.what,
                    quote(owner)
                );
                r.error(span.start, message, kind.help.to_string());
            }
        }
    }
    if r.has_errors() {
        return Err(r.finish().0);
    }
    Ok(Cow::Owned(replaced(text, pieces)))
}
