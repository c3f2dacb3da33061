//! Keeps a standalone node from starting with a policy that was never confirmed.
//!
//! A rollback does not change the policy file. The record is written before a trial becomes active, and stays
//! until the operator has chosen a policy: by a confirmation, a reload without a trial, a start with an edited
//! file, or a cluster.

use super::{PolicyLoadError, sha256};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use tidegate_util::files::{create_directory_durably, remove_durably, write_durably};

const FILE_NAME: &str = "policy-trial.json";
/// Maximum number of unconfirmed files in the record. The oldest is forgotten first.
const UNCONFIRMED_FILES_MAX: usize = 256;

#[derive(Serialize, Deserialize)]
struct SavedTrial {
    /// The last confirmed policy, with its secrets in place of any `hidden:` placeholders.
    confirmed_text: String,
    /// The hashes of the files that have been tried since, as they were read, in hexadecimal.
    unconfirmed_sha256: Vec<String>,
}

/// The record's file in a state directory.
pub(crate) struct TrialRecord(PathBuf);

impl TrialRecord {
    pub(crate) fn in_directory(state_directory: &Path) -> Self {
        TrialRecord(state_directory.join(FILE_NAME))
    }

    /// Prepares for the activation of `file_text`. `confirmed_text` is the rollback target if this is a trial.
    /// After an error, the text must not become active, because a restart would choose the wrong policy.
    pub(crate) fn prepare_reload(
        &self,
        file_text: &str,
        confirmed_text: Option<&str>,
    ) -> Result<(), PolicyLoadError> {
        let mut hashes: Vec<String> =
            self.read().ok().flatten().map(|saved| saved.unconfirmed_sha256).unwrap_or_default();
        let hash: String = hash_in_hex(file_text);
        let Some(confirmed_text) = confirmed_text else {
            return if hashes.contains(&hash) { self.delete() } else { Ok(()) };
        };
        hashes.retain(|it| *it != hash);
        hashes.push(hash);
        hashes.drain(..hashes.len().saturating_sub(UNCONFIRMED_FILES_MAX));
        self.write(&SavedTrial { confirmed_text: confirmed_text.to_owned(), unconfirmed_sha256: hashes })
            .map_err(|io_error| PolicyLoadError::TrialNotSaved { file: self.0.clone(), io_error })
    }

    /// Returns the last confirmed policy if `file_text` was tried and never confirmed.
    pub(super) fn replacement_for(&self, file_text: &str) -> Result<Option<String>, PolicyLoadError> {
        let saved: Option<SavedTrial> = self
            .read()
            .map_err(|io_error| PolicyLoadError::TrialUnreadable { file: self.0.clone(), io_error })?;
        let unconfirmed = saved.filter(|it| it.unconfirmed_sha256.contains(&hash_in_hex(file_text)));
        Ok(unconfirmed.map(|it| it.confirmed_text).filter(|text| text != file_text))
    }

    pub(crate) fn delete(&self) -> Result<(), PolicyLoadError> {
        if !self.0.exists() {
            return Ok(());
        }
        remove_durably(&self.0)
            .map_err(|io_error| PolicyLoadError::TrialNotDeleted { file: self.0.clone(), io_error })
    }

    /// Deletes a record that does not apply to the active policy, and only logs a failure.
    pub(crate) fn discard(&self) {
        if let Err(PolicyLoadError::TrialNotDeleted { file, io_error }) = self.delete() {
            tracing::warn!("cannot remove the outdated file {}: {io_error}", file.display());
        }
    }

    fn read(&self) -> io::Result<Option<SavedTrial>> {
        // This also covers `node check` by a user who may not enter the state directory.
        if !self.0.exists() {
            return Ok(None);
        }
        Ok(Some(serde_json::from_slice(&std::fs::read(&self.0)?)?))
    }

    fn write(&self, saved: &SavedTrial) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), |directory| create_directory_durably(directory, 0o700))?;
        write_durably(&self.0, &serde_json::to_vec(saved)?, 0o600)
    }
}

fn hash_in_hex(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&sha256(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// Fails if a second trial makes the first one permanent, if another edit is ignored, or if other users can read
    /// the secrets.
    #[test]
    fn only_unconfirmed_texts_are_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let record = TrialRecord::in_directory(&directory.path().join("new"));
        for text in ["first", "second", "confirmed"] {
            record.prepare_reload(text, Some("confirmed")).unwrap();
        }
        let replacement = |text: &str| record.replacement_for(text).unwrap();
        assert!(["first", "second"].iter().all(|text| replacement(text).as_deref() == Some("confirmed")));
        assert_eq!((replacement("edited"), replacement("confirmed")), (None, None));
        assert_eq!(record.0.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        record.prepare_reload("second", None).unwrap();
        assert_eq!(replacement("second"), None);
    }

    /// Fails if a trial starts without its record, or if a damaged record counts as a confirmation.
    #[test]
    fn disk_faults_are_errors() {
        let directory = tempfile::tempdir().unwrap();
        let record = TrialRecord::in_directory(directory.path());
        std::fs::write(&record.0, "{").unwrap();
        assert!(record.replacement_for("trial").is_err());
        std::fs::create_dir(tidegate_util::files::temporary_path(&record.0)).unwrap();
        assert!(record.prepare_reload("trial", Some("confirmed")).is_err());
        assert!(record.prepare_reload("final", None).is_ok());
    }
}
