//! Stores the reconnect seed (B7) in memory and, optionally, in a state file. The seed is a secret from the
//! gateway, from which the client derives tokens to reconnect without credentials.

use super::config::{ClientConfig, ClientConfigError, Credentials};
use crate::tunnel::IssuedReconnectSeed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use tidegate_gateway::token::{FederationId, Seed, TlsExporterValue, Token};
use tidegate_util::files::write_durably;
use tracing::warn;

/// Maximum number of bytes read from the state file.
const MAX_STATE_FILE_BYTES: u64 = 4096;

/// Holds the reconnect seed and generates reconnect tokens from it.
pub(super) struct ReconnectSeedStore {
    state_file_path: Option<PathBuf>,
    /// Whether other apps that share this login (a federation) also write the file.
    is_state_file_shared: bool,
    app_name: String,
    state_file_content: SeedFileContent,
    /// The seed from which the last token was generated.
    last_used_seed: Option<Seed>,
    /// A file on which every app that uses the shared state file holds a shared lock. The last app to exit
    /// deletes the state file.
    state_file_in_use_lock: Option<File>,
}

#[derive(Serialize, Deserialize)]
struct SeedFileContent {
    /// URL of the gateway for which the seed is valid.
    #[serde(rename = "gateway")]
    gateway_url: String,
    /// The app's name or, in a file that apps with one login share, the name of their federation.
    #[serde(rename = "app")]
    app_or_federation_name: String,
    /// The user who logged in, or an empty name for a certificate. Releases before 0.7.0 did not record it.
    #[serde(default)]
    user: Option<String>,
    seed: Option<SeedState>,
}

impl SeedFileContent {
    /// Discards the login of any other user.
    fn claim_for(&mut self, user: &str) {
        if self.user.replace(user.to_owned()).is_some_and(|previous| previous != user) {
            self.seed = None;
        }
    }
}

#[derive(Serialize, Deserialize)]
struct SeedState {
    federation: FederationId,
    seed: Seed,
    /// Counter value of the last token generated.
    #[serde(rename = "counter")]
    last_token_counter: u64,
    /// Per-app counters, used instead of `last_token_counter` in a shared file.
    #[serde(rename = "counters", default, skip_serializing_if = "BTreeMap::is_empty")]
    token_counters_by_app: BTreeMap<String, u64>,
}

/// Returns true if the state file contains a seed, with which `user` could connect without credentials.
pub fn has_stored_seed(file: &Path, user: &str) -> bool {
    let content =
        read_state_file(file).ok().and_then(|text| serde_json::from_str::<SeedFileContent>(&text).ok());
    content.is_some_and(|mut content| {
        content.claim_for(user);
        content.seed.is_some()
    })
}

impl ReconnectSeedStore {
    /// Loads the state file, or starts without a seed if there is none. Fails if the file is invalid, belongs
    /// to another tunnel or cannot be written.
    pub(super) fn open(config: &ClientConfig) -> Result<ReconnectSeedStore, ClientConfigError> {
        let app_name = config.app_name.clone().unwrap_or_default();
        let gateway = config.gateway.to_string();
        let owner = match config.is_state_file_shared {
            true => config.federation_name.clone().unwrap_or_default(),
            false => app_name.clone(),
        };
        let empty = SeedFileContent {
            gateway_url: gateway.clone(),
            app_or_federation_name: owner.clone(),
            user: None,
            seed: None,
        };
        let make_store = |state_file_path, state_file_content| ReconnectSeedStore {
            state_file_path,
            is_state_file_shared: config.is_state_file_shared,
            app_name,
            state_file_content,
            last_used_seed: None,
            state_file_in_use_lock: None,
        };
        let Some(path) = &config.state_file else { return Ok(make_store(None, empty)) };
        let state_error = |reason: String| ClientConfigError::StateFile { file: path.to_owned(), reason };
        let _lock: Option<File> = if config.is_state_file_shared { lock_state_file(path) } else { None };
        let mut content = match read_state_file(path) {
            Ok(text) => serde_json::from_str::<SeedFileContent>(&text).map_err(|e| {
                state_error(format!(
                    "this is not a tunnel state file ({e}); remove the file or specify another"
                ))
            })?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => empty,
            Err(e) => return Err(state_error(format!("cannot read the state file: {e}"))),
        };
        if (&content.gateway_url, &content.app_or_federation_name) != (&gateway, &owner) {
            return Err(state_error(format!(
                "this state file belongs to another tunnel ('{}' on gateway {}). Choose a different file \
                 with `--state`",
                content.app_or_federation_name, content.gateway_url
            )));
        }
        match &config.credentials {
            Credentials::Password { user, .. } | Credentials::SavedLogin { user } => content.claim_for(user),
            Credentials::Certificate { .. } => content.claim_for(""),
            Credentials::SharedLogin => {}
        }
        let mut store = make_store(Some(path.to_owned()), content);
        if config.is_state_file_shared {
            let users_lock =
                File::create(path.with_extension("users")).and_then(|it| it.lock_shared().map(|()| it));
            store.state_file_in_use_lock =
                Some(users_lock.map_err(|e| state_error(format!("cannot lock the saved VPN login: {e}")))?);
        }
        // Detect an unwritable file now, rather than when the gateway fails.
        store.write_state_file().map_err(|e| state_error(format!("cannot write the state file: {e}")))?;
        Ok(store)
    }

    /// Applies `change` to the state and saves the result. A shared file is locked and reloaded first.
    fn modify_and_save<T>(&mut self, change: impl FnOnce(&mut SeedFileContent, &str) -> T) -> T {
        let path = self.state_file_path.clone().filter(|_| self.is_state_file_shared);
        let _lock: Option<File> = path.as_deref().and_then(lock_state_file);
        if let Some(content) = path.and_then(|path| serde_json::from_str(&read_state_file(&path).ok()?).ok())
        {
            self.state_file_content = content;
        }
        let result = change(&mut self.state_file_content, &self.app_name);
        self.save_or_warn();
        result
    }

    /// Replaces the stored seed and resets the counters, unless the seed is unchanged.
    pub(super) fn replace_seed(&mut self, issued: IssuedReconnectSeed) {
        self.modify_and_save(|content, _| match &content.seed {
            // The gateway sent the same seed again, so keep the counters.
            Some(old) if old.seed == issued.seed && old.federation == issued.federation => {}
            _ => {
                let IssuedReconnectSeed { federation, seed } = issued;
                content.seed = Some(SeedState {
                    federation,
                    seed,
                    last_token_counter: 0,
                    token_counters_by_app: BTreeMap::new(),
                });
            }
        });
    }

    /// Discards the seed of the last token after the gateway has rejected it. A newer seed stored in the
    /// meantime is kept.
    pub(super) fn discard_rejected_reconnect_seed(&mut self) {
        let last_used_seed = self.last_used_seed;
        self.modify_and_save(|content, _| content.seed.take_if(|it| Some(it.seed) == last_used_seed));
    }

    /// Increments the counter and returns a new token, or `None` if there is no seed.
    pub(super) fn next_reconnect_token(&mut self, exporter: &TlsExporterValue) -> Option<Token> {
        let is_shared = self.is_state_file_shared;
        // Save the counter before the token is sent. Otherwise a crash would cause the value to be reused and
        // rejected.
        let (token, seed) = self.modify_and_save(|content, app| {
            let seed_state = content.seed.as_mut()?;
            let counter = match is_shared {
                true => seed_state.token_counters_by_app.entry(app.to_owned()).or_default(),
                false => &mut seed_state.last_token_counter,
            };
            *counter += 1;
            Some((
                Token::new(&seed_state.seed, seed_state.federation, app, *counter, exporter),
                seed_state.seed,
            ))
        })?;
        self.last_used_seed = Some(seed);
        Some(token)
    }

    fn save_or_warn(&self) {
        if let Err(e) = self.write_state_file() {
            warn!(
                "cannot save this tunnel's login to disk: {e}. If you restart the client, it will need the \
                 password or certificate again"
            );
        }
    }

    /// Replaces the state file atomically, with mode 0600.
    fn write_state_file(&self) -> io::Result<()> {
        let Some(path) = &self.state_file_path else { return Ok(()) };
        write_durably(path, &serde_json::to_vec(&self.state_file_content)?, 0o600)
    }
}

/// Deletes the shared state file when the last app that uses it exits, which discards the saved login.
impl Drop for ReconnectSeedStore {
    fn drop(&mut self) {
        let (Some(path), Some(users_lock)) = (&self.state_file_path, &self.state_file_in_use_lock) else {
            return;
        };
        if users_lock.try_lock().is_ok() {
            for extension in ["json", "lock", "users"] {
                // Ignore errors: a leftover seed is useless unless the gateway still accepts it.
                let _ = fs::remove_file(path.with_extension(extension));
            }
        }
    }
}

fn read_state_file(path: &Path) -> io::Result<String> {
    io::read_to_string(io::Read::take(File::open(path)?, MAX_STATE_FILE_BYTES))
}

/// Locks a shared state file against other apps until the returned file is dropped.
///
/// If locking fails, a counter value may be used twice, and one of the two apps then needs credentials.
fn lock_state_file(path: &Path) -> Option<File> {
    File::create(path.with_extension("lock")).ok().inspect(|lock| drop(lock.lock()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gatekeeper::TunnelKind;
    use std::os::unix::fs::PermissionsExt;

    fn client_config(file: &Path, app: &str, is_state_file_shared: bool) -> ClientConfig {
        ClientConfig {
            gateway: "https://a".parse().unwrap(),
            credentials: Credentials::SharedLogin,
            trusted_cas: None,
            app_name: Some(app.to_owned()),
            federation_name: Some("work".to_owned()),
            device_name: None,
            kind: TunnelKind::App,
            state_file: Some(file.to_owned()),
            is_state_file_shared,
            wants_dns: false,
        }
    }

    const ISSUED_SEED: IssuedReconnectSeed =
        IssuedReconnectSeed { federation: FederationId([1; 16]), seed: Seed([2; 32]) };

    #[test]
    fn token_counter_survives_restart() {
        // Fails if the counter is not saved before the token is used, so that the token after a restart
        // reuses its value.
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("mail.json");
        let open = |app| ReconnectSeedStore::open(&client_config(&file, app, false));
        let mut store = open("mail").unwrap();
        assert_eq!(store.next_reconnect_token(&[0; 32]), None);
        store.replace_seed(ISSUED_SEED);
        assert_eq!(store.next_reconnect_token(&[0; 32]).map(|token| token.replay_counter), Some(1));
        drop(store);
        assert_eq!(
            open("mail").unwrap().next_reconnect_token(&[0; 32]).map(|token| token.replay_counter),
            Some(2)
        );
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

        assert!(matches!(open("maps"), Err(ClientConfigError::StateFile { .. })));
        fs::write(&file, "{").unwrap();
        assert!(matches!(open("mail"), Err(ClientConfigError::StateFile { .. })));
    }

    #[test]
    fn saved_login_belongs_to_its_user() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("mail.json");
        let open = |user: &str| {
            let credentials = Credentials::SavedLogin { user: user.to_owned() };
            ReconnectSeedStore::open(&ClientConfig { credentials, ..client_config(&file, "mail", false) })
                .unwrap()
        };
        open("user1").replace_seed(ISSUED_SEED);
        assert!(has_stored_seed(&file, "user1") && !has_stored_seed(&file, "user2"));
        assert!(open("user1").next_reconnect_token(&[0; 32]).is_some());
        assert!(open("user2").next_reconnect_token(&[0; 32]).is_none());
    }

    #[test]
    fn starting_app_waits_for_the_lock() {
        // Fails if an app that is starting rewrites the shared file while another app is changing it.
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("work.json");
        let lock = lock_state_file(&file).unwrap();
        std::thread::scope(|scope| {
            let starting =
                scope.spawn(|| ReconnectSeedStore::open(&client_config(&file, "mail", true)).unwrap());
            std::thread::park_timeout(std::time::Duration::from_millis(200));
            let was_written = file.exists();
            drop(lock);
            let _app = starting.join().unwrap();
            assert!(!was_written && file.exists());
        });
    }

    #[test]
    fn federation_apps_share_one_login() {
        // Fails if the file is read only at startup, so that the second app needs a password, or if the
        // rejection of an old seed discards the new seed.
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("work.json");
        let [mut mail, mut maps] =
            ["mail", "maps"].map(|app| ReconnectSeedStore::open(&client_config(&file, app, true)).unwrap());
        mail.replace_seed(ISSUED_SEED);
        let tokens = [
            mail.next_reconnect_token(&[0; 32]),
            maps.next_reconnect_token(&[0; 32]),
            maps.next_reconnect_token(&[0; 32]),
        ];
        let tokens = tokens.map(|token| token.map(|it| (it.app, it.replay_counter)));
        assert_eq!(tokens, [("mail", 1), ("maps", 1), ("maps", 2)].map(|(app, n)| Some((app.to_owned(), n))));
        mail.replace_seed(IssuedReconnectSeed { seed: Seed([3; 32]), ..ISSUED_SEED });
        maps.discard_rejected_reconnect_seed();
        assert_eq!(maps.next_reconnect_token(&[0; 32]).map(|token| token.replay_counter), Some(1));
        maps.discard_rejected_reconnect_seed();
        assert_eq!(mail.next_reconnect_token(&[0; 32]), None);
        drop(maps);
        assert!(file.exists());
        drop(mail);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "the last one has logged out");
    }
}
