//! The files that hold a node's local address lists and blocks.
//!
//! `lists.json` has both. While only the blocks change beside large lists, `blocks.json` has the newer blocks.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidegate_sync::cluster::lists::{AddressLists, ListEntries};
use tidegate_util::files::{remove_durably, write_state_file};

const LISTS_FILE: &str = "lists.json";
const BLOCKS_FILE: &str = "blocks.json";
const COPY_BEFORE_JOIN_FILE: &str = "lists-before-join.json";
/// Up to this many prefixes, `lists.json` is cheap enough to rewrite for each block.
const REWRITTEN_PREFIXES_MAX: usize = 4_096;

type FileDigest = [u8; 32];

#[derive(Serialize, Deserialize)]
struct NewerBlocks {
    /// The blocks are outdated if `lists.json` has another digest.
    lists_sha256: FileDigest,
    state: AddressLists,
}

pub(super) struct ListFiles {
    directory: PathBuf,
    /// The state that the files hold, or `None` if a failed save must be repeated.
    saved_state: Option<AddressLists>,
    /// The lists in `lists.json`. Empty after a failed write, which may or may not have replaced the file.
    saved_lists: BTreeMap<String, Arc<ListEntries>>,
    lists_sha256: FileDigest,
}

impl ListFiles {
    pub(super) fn open(directory: &Path) -> Result<(ListFiles, AddressLists), String> {
        let (mut state, lists_sha256) =
            read::<AddressLists>(&directory.join(LISTS_FILE))?.unwrap_or_default();
        if let Some((newer, _)) = read::<NewerBlocks>(&directory.join(BLOCKS_FILE))?
            && newer.lists_sha256 == lists_sha256
        {
            state = AddressLists { lists: state.lists, ..newer.state };
        }
        let (saved_state, saved_lists) = (Some(state.clone()), state.lists.clone());
        Ok((ListFiles { directory: directory.to_owned(), saved_state, saved_lists, lists_sha256 }, state))
    }

    /// Saves a state that is already in effect, unless the files hold it.
    pub(super) fn catch_up(&mut self, state: &AddressLists) -> Result<(), String> {
        if self.saved_state.as_ref() == Some(state) {
            return Ok(());
        }
        self.saved_state = None;
        self.save(state)
    }

    pub(super) fn save(&mut self, state: &AddressLists) -> Result<(), String> {
        let prefix_count: usize = state.lists.values().map(|list| list.prefixes.len()).sum();
        if prefix_count <= REWRITTEN_PREFIXES_MAX || state.lists != self.saved_lists {
            self.save_in_one_file(state)?;
        } else {
            let state = AddressLists { lists: BTreeMap::new(), ..state.clone() };
            write(
                &self.directory.join(BLOCKS_FILE),
                &NewerBlocks { lists_sha256: self.lists_sha256, state },
            )?;
        }
        self.saved_state = Some(state.clone());
        Ok(())
    }

    fn save_in_one_file(&mut self, state: &AddressLists) -> Result<(), String> {
        self.saved_lists.clear();
        self.lists_sha256 = write(&self.directory.join(LISTS_FILE), state)?;
        self.saved_lists = state.lists.clone();
        let blocks = self.directory.join(BLOCKS_FILE);
        remove_durably(&blocks).map_err(|error| format!("cannot remove {}: {error}", blocks.display()))
    }
}

/// Saves a state that a join discards, in the form of `lists.json`. Returns the path of the copy.
pub(super) fn write_copy_before_join(directory: &Path, state: &AddressLists) -> Result<PathBuf, String> {
    let file: PathBuf = directory.join(COPY_BEFORE_JOIN_FILE);
    write(&file, state).map(|_| file)
}

fn read<T: DeserializeOwned>(file: &Path) -> Result<Option<(T, FileDigest)>, String> {
    match std::fs::read(file).and_then(|bytes| Ok((serde_json::from_slice(&bytes)?, Sha256::digest(&bytes).into()))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| {
            format!(
                "cannot read {}: {error}\n  help: restore the file from a backup, or delete it. If you delete it, the \
                 address lists and blocked addresses in it are lost",
                file.display()
            )
        }),
    }
}

fn write(file: &Path, value: &impl Serialize) -> Result<FileDigest, String> {
    let written = serde_json::to_vec(value)
        .map_err(io::Error::from)
        .and_then(|bytes| write_state_file(file, &bytes).map(|()| Sha256::digest(&bytes).into()));
    written.map_err(|error| format!("cannot write {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_changes_spare_large_lists_and_survive_a_crash() {
        let directory = crate::fake::create_temp_dir("lists");
        let lists_file = directory.path().join(LISTS_FILE);
        let open = || ListFiles::open(directory.path()).unwrap();
        let in_lists_file = || read::<AddressLists>(&lists_file).unwrap().unwrap().0;
        let list =
            Arc::new(ListEntries { prefixes: vec![Default::default(); 5_000], hosts: BTreeMap::new() });
        let version = |id| AddressLists {
            lists: [("country".to_owned(), list.clone())].into(),
            removed_block_ids: Arc::new([id].into()),
            ..Default::default()
        };
        let (mut files, _) = open();
        (1..=2).for_each(|id| files.save(&version(id)).unwrap());
        assert!(in_lists_file() == version(1) && open().1 == version(2));
        write(&lists_file, &version(4)).unwrap();
        assert!(open().1 == version(4), "a leftover file must not undo newer changes");
    }
}
