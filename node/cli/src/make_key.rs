//! `gateway make-key`: writes the private key for `[wireguard]` to a file, in the format of `wg genkey`.

use super::OutputFormat;
use super::output::print_as_json_or_text;
use ring::rand::SystemRandom;
use serde::Serialize;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_gateway::wireguard::public_key;
use tidegate_rules::SecretKey;

/// Read limit for a key file, ample for a key with any line ending.
const KEY_FILE_BYTES_MAX: u64 = 256;

#[derive(Serialize)]
struct MakeKeyOutput {
    public_key: String,
    /// False if the file already existed.
    #[serde(rename = "made")]
    key_file_created: bool,
}

/// Generates a random private or preshared key.
pub(super) fn generate_key() -> Result<SecretKey, CommandFailure> {
    let random_bytes = ring::rand::generate(&SystemRandom::new());
    random_bytes
        .map(|bytes| SecretKey(bytes.expose()))
        .map_err(|_| CommandFailure::error("cannot get random numbers from the kernel"))
}

/// Runs `gateway make-key`, and prints the public key. If the file already exists, its key is kept and used.
pub(super) fn run(file: &Path, output: OutputFormat) -> CommandResult {
    let file_error = |e: io::Error| CommandFailure::error(format!("{}: {e}", file.display()));
    let new_key = generate_key()?;
    let (key, created) = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(file) {
        Ok(mut opened) => {
            if let Err(error) =
                writeln!(opened, "{}", new_key.reveal_base64()).and_then(|()| opened.sync_all())
            {
                // A partially written file would make the next attempt fail.
                let _ = std::fs::remove_file(file);
                return Err(file_error(error));
            }
            (new_key, true)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let mut bytes = Vec::new();
            std::fs::File::open(file)
                .and_then(|it| it.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes))
                .map_err(file_error)?;
            let invalid_key_error = |reason| {
                CommandFailure::usage_error(format!(
                    "{} exists but does not contain a valid key: {reason}\n  help: specify another file",
                    file.display()
                ))
            };
            (String::from_utf8_lossy(&bytes).trim().parse().map_err(invalid_key_error)?, false)
        }
        Err(error) => return Err(file_error(error)),
    };
    let result = MakeKeyOutput { public_key: public_key(&key).to_string(), key_file_created: created };
    print_as_json_or_text(output, &result, |result| format!("{}\n", result.public_key))?;
    Ok(Exit::Ok)
}
