//! Storage and rotation of the CA in a node's directory.
//!
//! During a rotation, every member first stores the new CA, and then each member activates it. The old CA
//! remains trusted until every member has a certificate from the new CA, or until the leader retires the old
//! CA after a grace period.

use super::IdentityError;
use super::directory::{IdentityDirectory, read_text};
use crate::files::{self, FileError};
use crate::pki::{Ca, CaCertificate, NodeKey, PkiError};
use std::io;
use std::path::PathBuf;

impl IdentityDirectory {
    fn ca_path(&self) -> PathBuf {
        self.path().join("ca.pem")
    }

    fn ca_key_path(&self) -> PathBuf {
        self.path().join("ca.key")
    }

    /// Returns the path of the staged CA, which is stored but not yet active. The file holds the certificate
    /// followed by the keys.
    fn staged_ca_path(&self) -> PathBuf {
        self.path().join("ca.next")
    }

    /// Returns the path of the previous CA's certificate, which is kept until the cluster retires that CA.
    fn old_ca_path(&self) -> PathBuf {
        self.path().join("ca.old.pem")
    }

    /// Checks that other users have no access to the CA key, so that a wrong mode is detected before anything
    /// needs to be signed. A missing key is not an error.
    pub fn check_ca_key_permissions(&self) -> Result<(), IdentityError> {
        let path = self.ca_key_path();
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(FileError::Io { operation: "use the key", path, error }.into()),
            Ok(metadata) => Ok(files::check_owner_only_permissions(&path, &metadata)?),
        }
    }

    /// Writes the CA certificate and its PEM key. If `key_pem` is `None`, as on a witness, removes any
    /// existing key.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the key does not match the certificate.
    pub fn write_ca(&self, certificate: &CaCertificate, key_pem: Option<&str>) -> Result<(), IdentityError> {
        let path = self.ca_key_path();
        match key_pem {
            Some(pem) => {
                NodeKey::from_pem(pem)
                    .and_then(|key| Ca::new(certificate.clone(), key))
                    .map_err(|error| IdentityError::Pki { path: path.clone(), error })?;
                files::write_atomic(&path, pem.as_bytes(), 0o600)?;
            }
            None => files::remove(&path)?,
        }
        Ok(files::write_atomic(&self.ca_path(), certificate.pem().as_bytes(), 0o644)?)
    }

    /// Reads the certificate of the active CA.
    pub fn ca_certificate(&self) -> Result<CaCertificate, IdentityError> {
        let path = self.ca_path();
        CaCertificate::from_pem(&read_text(&path, false)?).map_err(|error| IdentityError::Pki { path, error })
    }

    /// Reads the certificate and private key of the active CA.
    ///
    /// # Errors
    /// Fails with [`PkiError::NoCaKey`] if there is no key. Also fails if a file cannot be read or other
    /// users have access to the key.
    pub fn load_ca(&self) -> Result<Ca, IdentityError> {
        let certificate = self.ca_certificate()?;
        let path = self.ca_key_path();
        let pki_error = |error| IdentityError::Pki { path: path.clone(), error };
        match files::read(&path, true)? {
            None => Err(pki_error(PkiError::NoCaKey)),
            Some(_) => {
                let key = NodeKey::from_pem(&read_text(&path, true)?).map_err(pki_error)?;
                Ca::new(certificate, key).map_err(pki_error)
            }
        }
    }

    /// Returns the PEM keys of the active CA and all earlier CAs, newest first. The earlier keys are kept to
    /// decrypt secrets that were encrypted with them.
    pub fn ca_keys_pem(&self) -> Result<String, IdentityError> {
        read_text(&self.ca_key_path(), true)
    }

    /// Returns the PEM keys used to encrypt secrets in the Raft log, with the active key first. The staged
    /// CA's keys are included, because other members may already encrypt with them.
    pub fn sealing_keys_pem(&self) -> Result<String, IdentityError> {
        Ok(self.ca_keys_pem()? + &self.staged_ca_and_pem_keys()?.map(|(_, keys)| keys).unwrap_or_default())
    }

    /// Returns the staged CA's certificate and PEM keys, or `None` if no CA is staged. The keys are empty on
    /// a witness.
    fn staged_ca_and_pem_keys(&self) -> Result<Option<(CaCertificate, String)>, IdentityError> {
        let path = self.staged_ca_path();
        if !path.exists() {
            return Ok(None);
        }
        let text = read_text(&path, true)?;
        let staged = CaCertificate::from_pem(&text).map_err(|error| IdentityError::Pki { path, error })?;
        let keys = text.strip_prefix(&staged.pem()).unwrap_or_default().to_owned();
        Ok(Some((staged, keys)))
    }

    /// Stages the CA that will replace the active one. `keys_pem` is `None` on a witness.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the first key does not match the certificate.
    pub fn stage_ca(&self, staged: &CaCertificate, keys_pem: Option<&str>) -> Result<(), IdentityError> {
        let path = self.staged_ca_path();
        if let Some(pem) = keys_pem {
            NodeKey::from_pem(pem)
                .and_then(|key| Ca::new(staged.clone(), key))
                .map_err(|error| IdentityError::Pki { path: path.clone(), error })?;
        }
        Ok(files::write_atomic(&path, (staged.pem() + keys_pem.unwrap_or_default()).as_bytes(), 0o600)?)
    }

    /// Activates the staged CA if it has this fingerprint. Returns true if the CA with this fingerprint is
    /// now active. An interrupted call can safely be repeated.
    pub fn activate_staged_ca(&self, ca_sha256: [u8; 32]) -> Result<bool, IdentityError> {
        let active = self.ca_certificate()?;
        if let Some((staged, keys)) =
            self.staged_ca_and_pem_keys()?.filter(|(staged, _)| staged.sha256() == ca_sha256)
        {
            if active != staged {
                files::write_atomic(&self.old_ca_path(), active.pem().as_bytes(), 0o644)?;
            }
            self.write_ca(&staged, Some(keys.as_str()).filter(|keys| !keys.is_empty()))?;
            files::remove(&self.staged_ca_path())?;
            return Ok(true);
        }
        Ok(active.sha256() == ca_sha256)
    }

    /// Removes the previous CA's certificate, so that it is no longer trusted.
    pub fn remove_old_ca(&self) -> Result<(), IdentityError> {
        Ok(files::remove(&self.old_ca_path())?)
    }

    /// Returns the CAs that are trusted in addition to the active one: the previous CA and the staged CA, if
    /// present.
    pub(super) fn additional_trusted_cas(&self) -> Result<Vec<CaCertificate>, IdentityError> {
        let paths = [(self.old_ca_path(), false), (self.staged_ca_path(), true)];
        let existing = paths.into_iter().filter(|(path, _)| path.exists());
        existing
            .map(|(path, is_secret)| {
                CaCertificate::from_pem(&read_text(&path, is_secret)?)
                    .map_err(|error| IdentityError::Pki { path, error })
            })
            .collect()
    }
}
