//! `gateway hash-password`: computes the Argon2 password hash that the policy stores (B2).

use super::OutputFormat;
use super::output::print_as_json_or_text;
use argon2::password_hash::rand_core::OsRng;
use argon2::password_hash::{Error, PasswordHasher, SaltString};
use serde::Serialize;
use std::io::{self, IsTerminal, Read};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};

/// Maximum password length. The credentials that clients send are also limited in size.
const PASSWORD_BYTES_MAX: usize = 1024;

#[derive(Serialize)]
struct HashPasswordOutput {
    #[serde(rename = "password")]
    password_hash: String,
}

pub(super) fn run(output: OutputFormat) -> CommandResult {
    let read_error = |e: io::Error| CommandFailure::error(format!("cannot read the password: {e}"));
    let input = match io::stdin().is_terminal() {
        true => {
            let first = rpassword::prompt_password("Password: ").map_err(read_error)?;
            if rpassword::prompt_password("Repeat password: ").map_err(read_error)? != first {
                return Err(CommandFailure::usage_error("the passwords do not match\n  help: try again"));
            }
            first.into_bytes()
        }
        false => {
            let mut input = Vec::new();
            // Allow for CRLF, and one extra byte to detect a password that is too long.
            let bytes_max = PASSWORD_BYTES_MAX as u64 + 3;
            io::stdin().take(bytes_max).read_to_end(&mut input).map_err(read_error)?;
            input
        }
    };
    let password = parse_password(&input).map_err(CommandFailure::usage_error)?;
    let hash =
        argon2_hash(password).map_err(|e| CommandFailure::error(format!("cannot hash the password: {e}")))?;
    print_as_json_or_text(output, &HashPasswordOutput { password_hash: hash }, |hashed| {
        format!("{}\n", hashed.password_hash)
    })?;
    Ok(Exit::Ok)
}

/// Returns the password without its line ending. Rejects a password that is empty, too long or not UTF-8, or
/// that contains control characters, which a client could not send (RFC 7617 section 2).
fn parse_password(input: &[u8]) -> Result<&str, String> {
    let line = input.strip_suffix(b"\n").unwrap_or(input);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    if line.is_empty() {
        return Err("the password is empty\n  help: enter the password on one line".into());
    }
    if line.len() > PASSWORD_BYTES_MAX {
        return Err(format!("the password is too long\n  help: use at most {PASSWORD_BYTES_MAX} bytes"));
    }
    let password = std::str::from_utf8(line).ok().filter(|line| !line.contains(char::is_control));
    password.ok_or_else(|| {
        "the password has several lines, or contains characters that clients cannot send\n  \
         help: enter one line of UTF-8 text without control characters"
            .into()
    })
}

fn argon2_hash(password: &str) -> Result<String, Error> {
    let salt = SaltString::generate(&mut OsRng);
    Ok(argon2::Argon2::default().hash_password(password.as_bytes(), &salt)?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use argon2::password_hash::{PasswordHash, PasswordVerifier};

    #[test]
    fn b2_hash_verifies_and_policy_accepts_it() {
        // Fails if the hash parameters exceed the policy's limits, or if the line ending is included in the
        // hash.
        let hash = argon2_hash(parse_password(b"tide gate\r\n").unwrap()).unwrap();
        let verifies = |password: &[u8]| {
            argon2::Argon2::default().verify_password(password, &PasswordHash::new(&hash).unwrap()).is_ok()
        };
        assert!(verifies(b"tide gate") && !verifies(b"tide gate\n"));
        let text = format!("[[user]]\nname = \"ann\"\ngroup = \"none\"\npassword = \"{hash}\"\n");
        let errors = tidegate_policy::check(&text, "p").errors;
        assert!(errors.iter().all(|e| !e.message.contains("password")), "{errors:?}");
    }

    #[test]
    fn passwords_clients_cannot_send_are_rejected() {
        // Multi-line input must be rejected. If only its first line were hashed, the user could not log in
        // with the full password.
        for input in [&b""[..], b"\n", b"a\nb\n", b"a\tb", b"\xff", &[b'x'; PASSWORD_BYTES_MAX + 1]] {
            assert!(parse_password(input).is_err(), "{input:?}");
        }
        assert_eq!(parse_password(&[b'x'; PASSWORD_BYTES_MAX]).map(str::len), Ok(PASSWORD_BYTES_MAX));
        assert_eq!(parse_password("pässword ".as_bytes()), Ok("pässword "));
    }
}
