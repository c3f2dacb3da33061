//! `gateway make-key`: writes the private key for `[wireguard]` to a file, in the format of `wg genkey`.

use super::OutputFormat;
use super::output::print_value;
use ring::rand::SystemRandom;
use serde::Serialize;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_gateway::wireguard::public_key;
use tidegate_rules::SecretKey;

/// Read limit for a key file, ample for a key with any line ending.
const FILE_BYTES_MAX: u64 = 256;

#[derive(Serialize)]
struct Made {
    public_key: String,
    /// False if the file already existed.
    made: bool,
}

/// Generates a random private or preshared key.
pub(super) fn draw_key() -> Result<SecretKey, VerbFailure> {
    let drawn = ring::rand::generate(&SystemRandom::new());
    drawn
        .map(|bytes| SecretKey(bytes.expose()))
        .map_err(|_| VerbFailure::error("cannot get random numbers from the kernel"))
}

/// Runs `gateway make-key`, and prints the public key. If the file already exists, its key is kept and used.
pub(super) fn make_key(file: &Path, output: OutputFormat) -> VerbResult {
    let failed = |e: io::Error| VerbFailure::error(format!("{}: {e}", file.display()));
    let new = draw_key()?;
    let (key, made) = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(file) {
        Ok(mut opened) => {
            if let Err(error) = writeln!(opened, "{}", new.reveal()).and_then(|()| opened.sync_all()) {
                // A partially written file would make the next attempt fail.
                let _ = std::fs::remove_file(file);
                return Err(failed(error));
            }
            (new, true)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let mut bytes = Vec::new();
            std::fs::File::open(file)
                .and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
                .map_err(failed)?;
            let no_key = |why| {
                VerbFailure::usage(format!(
                    "{} exists but does not contain a valid key: {why}\n  help: specify another file",
                    file.display()
                ))
            };
            (String::from_utf8_lossy(&bytes).trim().parse().map_err(no_key)?, false)
        }
        Err(error) => return Err(failed(error)),
    };
    let made = Made { public_key: public_key(&key).to_string(), made };
    print_value(output, &made, |made| format!("{}\n", made.public_key))?;
    Ok(Exit::Ok)
}
