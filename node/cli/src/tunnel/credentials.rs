//! Loads the tunnel client's password or certificate and builds its configuration.

use crate::TunnelConnectArgs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, IsTerminal};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidegate_api::exit::CommandFailure;
use tidegate_api::files::read_utf8;
use tidegate_config::host_name;
use tidegate_gateway_net::client::{ClientConfig, Credentials, has_stored_seed};
use tidegate_gateway_net::gatekeeper::TunnelKind;

const PASSWORD_ENV_VAR: &str = "TIDEGATE_PASSWORD";
const PASSWORD_FILE_BYTES_MAX: usize = 4096;
/// Directory for the state files through which the apps of a federation (a group of apps with one login)
/// reuse that login.
const FEDERATION_STATE_DIR: &str = "/run/tidegate/federations";

/// Number of times to check whether another app of the same federation has logged in. `FEDERATION_LOGIN_POLL_INTERVAL` is the
/// delay between checks.
const FEDERATION_LOGIN_POLL_ATTEMPTS: u32 = 20;
const FEDERATION_LOGIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Builds the client configuration. Prompts for the password if one is needed and no other source provides
/// it.
pub(super) fn client_config(arguments: &TunnelConnectArgs) -> Result<ClientConfig, CommandFailure> {
    let shared_state_file = arguments.federation.as_ref().filter(|_| arguments.state.is_none());
    let shared_state_file = shared_state_file
        .map(|federation| prepare_federation_state_path(arguments, federation))
        .transpose()?;
    let credentials = match (&arguments.user, &arguments.cert, &arguments.key) {
        (_, Some(certificates), Some(key)) => Credentials::Certificate {
            chain: read_certificates(certificates)?,
            key: PrivateKeyDer::from_pem_file(key).map_err(|e| {
                CommandFailure::usage_error(format!("{}: cannot read a PEM private key: {e}", key.display()))
            })?,
        },
        (Some(user), ..) => match read_password(user, arguments, shared_state_file.as_deref())? {
            Some(password) => Credentials::Password { user: user.clone(), password },
            None if shared_state_file.is_some() => Credentials::SharedLogin,
            None => Credentials::SavedLogin { user: user.clone() },
        },
        _ => {
            return Err(CommandFailure::usage_error(
                "no credentials given: use `--user`, or both `--cert` and `--key`",
            ));
        }
    };
    Ok(ClientConfig {
        gateway: arguments.gateway.clone(),
        credentials,
        trusted_cas: arguments.ca.as_deref().map(read_certificates).transpose()?,
        app_name: Some(arguments.app.clone()),
        federation_name: arguments.federation.clone(),
        device_name: Some(arguments.device.clone().unwrap_or_else(host_name)),
        kind: if arguments.full { TunnelKind::Full } else { TunnelKind::App },
        is_state_file_shared: shared_state_file.is_some(),
        state_file: arguments.state.clone().or(shared_state_file),
        wants_dns: arguments.dns,
    })
}

/// Returns the path of the state file through which the apps of a federation share their login, and creates
/// its directory. The path also depends on the gateway, user, device name and certificate. The file lasts
/// until the next reboot.
fn prepare_federation_state_path(
    arguments: &TunnelConnectArgs,
    federation: &str,
) -> Result<PathBuf, CommandFailure> {
    let directory = Path::new(FEDERATION_STATE_DIR);
    let parent = directory.parent().map_or(Ok(()), fs::create_dir_all);
    let created = parent.and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(directory));
    created.map_err(|e| CommandFailure::error(format!("{}: {e}", directory.display())))?;
    let login_key =
        [&arguments.gateway.to_string(), federation, arguments.user.as_deref().unwrap_or_default()];
    let device = arguments.device.as_deref().unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    (login_key, device, &arguments.cert).hash(&mut hasher);
    Ok(directory.join(format!("{:016x}.json", hasher.finish())))
}

/// Returns true if the shared state file has a reconnect seed (the secret from which reconnect tokens are
/// derived), which means that another app of the federation has logged in. Retries for about two seconds if
/// the file exists, because that app receives the seed shortly after its login.
fn wait_for_federation_login(shared_state_file: &Path, user: &str) -> bool {
    (0..FEDERATION_LOGIN_POLL_ATTEMPTS).any(|attempt| {
        if attempt > 0 && shared_state_file.exists() {
            std::thread::sleep(FEDERATION_LOGIN_POLL_INTERVAL);
        }
        has_stored_seed(shared_state_file, user)
    })
}

/// Returns the password from the password file, the environment or a prompt, in that order. Returns `None`
/// instead of prompting if `--state` or another app of the federation has saved a login.
fn read_password(
    user: &str,
    arguments: &TunnelConnectArgs,
    shared_state_file: Option<&Path>,
) -> Result<Option<String>, CommandFailure> {
    let file = arguments.password_file.as_deref();
    if let Some(file) = file {
        let text = read_utf8(file, PASSWORD_FILE_BYTES_MAX)
            .map_err(|e| CommandFailure::usage_error(format!("{}: {e}", file.display())))?;
        let line = text.lines().next().filter(|line| !line.is_empty());
        return line.map(|line| Some(line.to_owned())).ok_or_else(|| {
            CommandFailure::usage_error(format!(
                "{}: the first line must contain the password, but is empty",
                file.display()
            ))
        });
    }
    if let Ok(password) = std::env::var(PASSWORD_ENV_VAR) {
        return Ok(Some(password));
    }
    if arguments.state.as_deref().is_some_and(|file| has_stored_seed(file, user))
        || shared_state_file.is_some_and(|file| wait_for_federation_login(file, user))
    {
        return Ok(None);
    }
    if !io::stdin().is_terminal() {
        return Err(CommandFailure::usage_error(format!(
            "no password for {user}: use `--password-file`, or set {PASSWORD_ENV_VAR}"
        )));
    }
    rpassword::prompt_password(format!("Password for {user}: "))
        .map(Some)
        .map_err(|e| CommandFailure::error(format!("cannot read the password: {e}")))
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, CommandFailure> {
    let file_error = |reason: String| CommandFailure::usage_error(format!("{}: {reason}", file.display()));
    let certificates = CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|e| file_error(format!("cannot read PEM certificates: {e}")))?;
    if certificates.is_empty() {
        Err(file_error("the file contains no certificate".to_owned()))
    } else {
        Ok(certificates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, FromArgMatches};

    #[test]
    fn saved_login_needs_no_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let seed = serde_json::json!({"federation": vec![1; 16], "seed": vec![2; 32], "counter": 0});
        fs::write(&file, serde_json::json!({"gateway": "", "app": "a", "seed": seed}).to_string()).unwrap();
        let line =
            format!("connect https://vpn.example --user user1 --app a --state {}", file.path().display());
        let matches =
            TunnelConnectArgs::augment_args(clap::Command::new("connect").disable_version_flag(true))
                .try_get_matches_from(line.split(' '));
        let config = client_config(&TunnelConnectArgs::from_arg_matches(&matches.unwrap()).unwrap());
        assert!(config.is_ok_and(|it| matches!(it.credentials, Credentials::SavedLogin { .. })));
    }
}
