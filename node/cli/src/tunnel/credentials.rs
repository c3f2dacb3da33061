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
use tidegate_api::exit::VerbFailure;
use tidegate_api::files::read_utf8;
use tidegate_config::host_name;
use tidegate_gateway_net::client::{ClientConfig, Credentials, is_logged_in};
use tidegate_gateway_net::gatekeeper::TunnelKind;

const PASSWORD_VARIABLE: &str = "TIDEGATE_PASSWORD";
const PASSWORD_FILE_BYTES_MAX: usize = 4096;
/// Directory for the state files through which the apps of a federation (a group of apps with one login)
/// reuse that login.
const SHARED: &str = "/run/tidegate/federations";

/// Number of times to check whether another app of the same federation has logged in. `LOGIN_LOOK` is the
/// delay between checks.
const LOGIN_LOOKS: u32 = 20;
const LOGIN_LOOK: Duration = Duration::from_millis(100);

/// Builds the client configuration. Prompts for the password if one is needed and no other source provides
/// it.
pub(super) fn client_config(arguments: &TunnelConnectArgs) -> Result<ClientConfig, VerbFailure> {
    let shared = arguments.federation.as_ref().filter(|_| arguments.state.is_none());
    let shared = shared.map(|federation| shared_state(arguments, federation)).transpose()?;
    let credentials = match (&arguments.user, &arguments.cert, &arguments.key) {
        (_, Some(certificates), Some(key)) => Credentials::Certificate {
            chain: read_certificates(certificates)?,
            key: PrivateKeyDer::from_pem_file(key).map_err(|e| {
                VerbFailure::usage(format!("{}: cannot read a PEM private key: {e}", key.display()))
            })?,
        },
        (Some(user), ..) => match password(user, arguments, shared.as_deref())? {
            Some(password) => Credentials::Password { user: user.clone(), password },
            None => Credentials::Federation,
        },
        _ => {
            return Err(VerbFailure::usage(
                "no credentials given: use `--user`, or both `--cert` and `--key`",
            ));
        }
    };
    Ok(ClientConfig {
        gateway: arguments.gateway.clone(),
        credentials,
        cas: arguments.ca.as_deref().map(read_certificates).transpose()?,
        app: Some(arguments.app.clone()),
        federation: arguments.federation.clone(),
        device: Some(arguments.device.clone().unwrap_or_else(host_name)),
        kind: if arguments.full { TunnelKind::Full } else { TunnelKind::App },
        is_state_shared: shared.is_some(),
        state: arguments.state.clone().or(shared),
        dns: arguments.dns,
    })
}

/// Returns the path of the state file through which the apps of a federation share their login, and creates
/// its directory. The path also depends on the gateway, user, device name and certificate. The file lasts
/// until the next reboot.
fn shared_state(arguments: &TunnelConnectArgs, federation: &str) -> Result<PathBuf, VerbFailure> {
    let folder = Path::new(SHARED);
    let parent = folder.parent().map_or(Ok(()), fs::create_dir_all);
    let made = parent.and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(folder));
    made.map_err(|e| VerbFailure::error(format!("{}: {e}", folder.display())))?;
    let who = [&arguments.gateway.to_string(), federation, arguments.user.as_deref().unwrap_or_default()];
    let device = arguments.device.as_deref().unwrap_or_default();
    let mut name = DefaultHasher::new();
    (who, device, &arguments.cert).hash(&mut name);
    Ok(folder.join(format!("{:016x}.json", name.finish())))
}

/// Returns true if the shared state file has a reconnect seed, which means that another app of the federation
/// has logged in. Retries for about two seconds if the file exists, because that app receives the seed
/// shortly after its login.
fn is_logged_in_soon(shared: &Path) -> bool {
    (0..LOGIN_LOOKS).any(|look| {
        if look > 0 && shared.exists() {
            std::thread::sleep(LOGIN_LOOK);
        }
        is_logged_in(shared)
    })
}

/// Returns the password from the password file, the environment or a prompt, in that order. Returns `None`
/// instead of prompting if another app of the federation has logged in, whose login can be shared.
fn password(
    user: &str,
    arguments: &TunnelConnectArgs,
    shared: Option<&Path>,
) -> Result<Option<String>, VerbFailure> {
    let file = arguments.password_file.as_deref();
    if let Some(file) = file {
        let text = read_utf8(file, PASSWORD_FILE_BYTES_MAX)
            .map_err(|e| VerbFailure::usage(format!("{}: {e}", file.display())))?;
        let line = text.lines().next().filter(|line| !line.is_empty());
        return line.map(|line| Some(line.to_owned())).ok_or_else(|| {
            VerbFailure::usage(format!(
                "{}: the first line must contain the password, but is empty",
                file.display()
            ))
        });
    }
    if let Ok(password) = std::env::var(PASSWORD_VARIABLE) {
        return Ok(Some(password));
    }
    if shared.is_some_and(is_logged_in_soon) {
        return Ok(None);
    }
    if !io::stdin().is_terminal() {
        return Err(VerbFailure::usage(format!(
            "no password for {user}: use `--password-file`, or set {PASSWORD_VARIABLE}"
        )));
    }
    rpassword::prompt_password(format!("Password for {user}: "))
        .map(Some)
        .map_err(|e| VerbFailure::error(format!("cannot read the password: {e}")))
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, VerbFailure> {
    let bad = |why: String| VerbFailure::usage(format!("{}: {why}", file.display()));
    let certificates = CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|e| bad(format!("cannot read PEM certificates: {e}")))?;
    if certificates.is_empty() {
        Err(bad("the file contains no certificate".to_owned()))
    } else {
        Ok(certificates)
    }
}
