//! Stores the reconnect seed (B7) in memory and, optionally, in a state file. The seed is a secret from the
//! gateway, from which the client derives tokens to reconnect without credentials.

use super::config::{BadClientConfig, ClientConfig};
use crate::tunnel::GivenSeed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use tidegate_gateway::token::{Exporter, FederationId, Seed, Token};
use tracing::warn;

/// Maximum number of bytes read from the state file.
const FILE_BYTES_MAX: u64 = 4096;

/// Holds the reconnect seed and generates reconnect tokens from it.
pub(super) struct KeptSeed {
    file: Option<PathBuf>,
    /// Whether other apps that share this login (a federation) also write the file.
    is_shared: bool,
    app: String,
    content: Content,
    /// The seed from which the last token was generated.
    used: Option<Seed>,
    /// A file on which every app that uses the shared state file holds a shared lock. The last app to exit
    /// deletes the state file.
    users: Option<File>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    /// URL of the gateway for which the seed is valid.
    gateway: String,
    /// The app's name or, in a file that apps with one login share, the name of their federation.
    app: String,
    seed: Option<Numbered>,
}

#[derive(Serialize, Deserialize)]
struct Numbered {
    federation: FederationId,
    seed: Seed,
    /// Counter value of the last token generated.
    counter: u64,
    /// Per-app counters, used instead of `counter` in a shared file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    counters: BTreeMap<String, u64>,
}

/// Returns true if the state file contains a seed, with which a client could connect without credentials.
pub fn is_logged_in(file: &Path) -> bool {
    let content = read(file).ok().and_then(|text| serde_json::from_str::<Content>(&text).ok());
    content.is_some_and(|content| content.seed.is_some())
}

impl KeptSeed {
    /// Loads the state file, or starts without a seed if there is none. Fails if the file is invalid, belongs
    /// to another tunnel or cannot be written.
    pub(super) fn open(config: &ClientConfig) -> Result<KeptSeed, BadClientConfig> {
        let app = config.app.clone().unwrap_or_default();
        let gateway = config.gateway.to_string();
        let owner = match config.is_state_shared {
            true => config.federation.clone().unwrap_or_default(),
            false => app.clone(),
        };
        let new = Content { gateway: gateway.clone(), app: owner.clone(), seed: None };
        let kept = |file, content| KeptSeed {
            file,
            is_shared: config.is_state_shared,
            app,
            content,
            used: None,
            users: None,
        };
        let Some(path) = &config.state else { return Ok(kept(None, new)) };
        let bad = |why: String| BadClientConfig::State { file: path.to_owned(), why };
        let _lock: Option<File> = if config.is_state_shared { lock_state(path) } else { None };
        let content = match read(path) {
            Ok(text) => serde_json::from_str::<Content>(&text).map_err(|e| {
                bad(format!("this is not a tunnel state file ({e}); remove the file or specify another"))
            })?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => new,
            Err(e) => return Err(bad(format!("cannot read the state file: {e}"))),
        };
        if (&content.gateway, &content.app) != (&gateway, &owner) {
            return Err(bad(format!(
                "this state file belongs to another tunnel ('{}' on gateway {}). Choose a different file \
                 with `--state`",
                content.app, content.gateway
            )));
        }
        let mut kept = kept(Some(path.to_owned()), content);
        if config.is_state_shared {
            let users =
                File::create(path.with_extension("users")).and_then(|it| it.lock_shared().map(|()| it));
            kept.users = Some(users.map_err(|e| bad(format!("cannot lock the saved VPN login: {e}")))?);
        }
        // Detect an unwritable file now, rather than when the gateway fails.
        kept.write().map_err(|e| bad(format!("cannot write the state file: {e}")))?;
        Ok(kept)
    }

    /// Applies `change` to the state and saves the result. A shared file is locked and reloaded first.
    fn change<T>(&mut self, change: impl FnOnce(&mut Content, &str) -> T) -> T {
        let path = self.file.clone().filter(|_| self.is_shared);
        let _lock: Option<File> = path.as_deref().and_then(lock_state);
        if let Some(content) = path.and_then(|path| serde_json::from_str(&read(&path).ok()?).ok()) {
            self.content = content;
        }
        let changed = change(&mut self.content, &self.app);
        self.save();
        changed
    }

    /// Replaces the stored seed and resets the counters, unless the seed is unchanged.
    pub(super) fn replace(&mut self, given: GivenSeed) {
        self.change(|content, _| match &content.seed {
            // The gateway sent the same seed again, so keep the counters.
            Some(old) if old.seed == given.seed && old.federation == given.federation => {}
            _ => {
                let GivenSeed { federation, seed } = given;
                content.seed = Some(Numbered { federation, seed, counter: 0, counters: BTreeMap::new() });
            }
        });
    }

    /// Discards the seed of the last token after the gateway has rejected it. A newer seed stored in the
    /// meantime is kept.
    pub(super) fn forget(&mut self) {
        let used = self.used;
        self.change(|content, _| content.seed.take_if(|it| Some(it.seed) == used));
    }

    /// Increments the counter and returns a new token, or `None` if there is no seed.
    pub(super) fn token(&mut self, exporter: &Exporter) -> Option<Token> {
        let is_shared = self.is_shared;
        // Save the counter before the token is sent. Otherwise a crash would cause the value to be reused and
        // rejected.
        let (token, seed) = self.change(|content, app| {
            let numbered = content.seed.as_mut()?;
            let counter = match is_shared {
                true => numbered.counters.entry(app.to_owned()).or_default(),
                false => &mut numbered.counter,
            };
            *counter += 1;
            Some((Token::new(&numbered.seed, numbered.federation, app, *counter, exporter), numbered.seed))
        })?;
        self.used = Some(seed);
        Some(token)
    }

    fn save(&self) {
        if let Err(e) = self.write() {
            warn!(
                "cannot save this tunnel's login to disk: {e}. If you restart the client, it will need the \
                 password or certificate again"
            );
        }
    }

    /// Replaces the state file atomically, with mode 0600.
    fn write(&self) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(".new");
        let new = path.with_file_name(name);
        // A temporary file left by a crash may have different permissions.
        match fs::remove_file(&new) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(&self.content)?)?;
        fs::rename(new, path)
    }
}

/// Deletes the shared state file when the last app that uses it exits, which discards the saved login.
impl Drop for KeptSeed {
    fn drop(&mut self) {
        let (Some(path), Some(users)) = (&self.file, &self.users) else { return };
        if users.try_lock().is_ok() {
            for extension in ["json", "lock", "users"] {
                // Ignore errors: a leftover seed is useless unless the gateway still accepts it.
                let _ = fs::remove_file(path.with_extension(extension));
            }
        }
    }
}

fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(io::Read::take(File::open(path)?, FILE_BYTES_MAX))
}

/// Locks a shared state file against other apps until the returned file is dropped.
///
/// If locking fails, a counter value may be used twice, and one of the two apps then needs credentials.
fn lock_state(path: &Path) -> Option<File> {
    File::create(path.with_extension("lock")).ok().inspect(|lock| drop(lock.lock()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::config::Credentials;
    use crate::gatekeeper::TunnelKind;
    use std::os::unix::fs::PermissionsExt;

    fn config(file: &Path, app: &str, is_state_shared: bool) -> ClientConfig {
        ClientConfig {
            gateway: "https://a".parse().unwrap(),
            credentials: Credentials::Federation,
            cas: None,
            app: Some(app.to_owned()),
            federation: Some("work".to_owned()),
            device: None,
            kind: TunnelKind::App,
            state: Some(file.to_owned()),
            is_state_shared,
            dns: false,
        }
    }

    const GIVEN: GivenSeed = GivenSeed { federation: FederationId([1; 16]), seed: Seed([2; 32]) };

    #[test]
    fn counters_go_on_after_a_restart() {
        // Fails if the counter is not saved before the token is used, so that the token after a restart
        // reuses its value.
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("mail.json");
        let open = |app| KeptSeed::open(&config(&file, app, false));
        let mut kept = open("mail").unwrap();
        assert_eq!(kept.token(&[0; 32]), None);
        kept.replace(GIVEN);
        assert_eq!(kept.token(&[0; 32]).map(|token| token.counter), Some(1));
        drop(kept);
        assert_eq!(open("mail").unwrap().token(&[0; 32]).map(|token| token.counter), Some(2));
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

        assert!(matches!(open("maps"), Err(BadClientConfig::State { .. })));
        fs::write(&file, "{").unwrap();
        assert!(matches!(open("mail"), Err(BadClientConfig::State { .. })));
    }

    #[test]
    fn starting_app_waits_for_the_lock() {
        // Fails if an app that is starting rewrites the shared file while another app is changing it.
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("work.json");
        let lock = lock_state(&file).unwrap();
        std::thread::scope(|scope| {
            let starting = scope.spawn(|| KeptSeed::open(&config(&file, "mail", true)).unwrap());
            std::thread::park_timeout(std::time::Duration::from_millis(200));
            let was_written = file.exists();
            drop(lock);
            let _app = starting.join().unwrap();
            assert!(!was_written && file.exists());
        });
    }

    #[test]
    fn one_app_logs_in_for_all_of_its_federation() {
        // Fails if the file is read only at startup, so that the second app needs a password, or if the
        // rejection of an old seed discards the new seed.
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("work.json");
        let [mut mail, mut maps] =
            ["mail", "maps"].map(|app| KeptSeed::open(&config(&file, app, true)).unwrap());
        mail.replace(GIVEN);
        let tokens = [mail.token(&[0; 32]), maps.token(&[0; 32]), maps.token(&[0; 32])];
        let tokens = tokens.map(|token| token.map(|it| (it.app, it.counter)));
        assert_eq!(tokens, [("mail", 1), ("maps", 1), ("maps", 2)].map(|(app, n)| Some((app.to_owned(), n))));
        mail.replace(GivenSeed { seed: Seed([3; 32]), ..GIVEN });
        maps.forget();
        assert_eq!(maps.token(&[0; 32]).map(|token| token.counter), Some(1));
        maps.forget();
        assert_eq!(mail.token(&[0; 32]), None);
        drop(maps);
        assert!(file.exists());
        drop(mail);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "the last one has logged out");
    }
}
