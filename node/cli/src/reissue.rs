//! Implements `cluster reissue`, which issues a new certificate for this node without a running daemon.

use super::OutputFormat;
use super::output::print_value;
use std::path::Path;
use tidegate_api::Reissued;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::moment::{rfc3339_s, unix_ms};
use tidegate_sync_net::cluster::Options;
use tidegate_sync_net::identity::{self, Directory, IdentityError};

/// Runs `cluster reissue --config FILE`.
pub(super) fn reissue(config: &Path, output: OutputFormat) -> VerbResult {
    let config = tidegate_config::load(config).map_err(|e| VerbFailure::usage(e.to_string()))?;
    let path = &config.cluster.directory;
    let failed = |e: IdentityError| VerbFailure::error(e.to_string());
    let directory = Directory::open(path).map_err(failed)?;
    let is_member = |directory: &Directory| directory.identity().map(|identity| identity.is_some());
    let directory = match directory {
        Some(directory) if is_member(&directory).map_err(failed)? => directory,
        _ => {
            return Err(VerbFailure::error(format!(
                "cannot reissue the certificate: {} contains no node identity (identity.json). Either the \
                 directory is wrong, the file was lost, or this host is not a cluster member\n  help: check \
                 `cluster.directory` in {}. If the file was lost, restore it, or run `tidegate cluster \
                 remove` on another member and then rejoin",
                path.display(),
                config.file.display()
            )));
        }
    };
    let life_s = Options::default().certificate_life.as_secs();
    let issued = identity::reissue(&directory, unix_ms() / 1_000, life_s).map_err(failed)?;
    let reissued = Reissued {
        directory: path.display().to_string(),
        certificate_expires_at: rfc3339_s(issued.not_after_unix_s()),
    };
    print_value(output, &reissued, |Reissued { directory, certificate_expires_at }| {
        format!(
            "wrote a new cluster certificate to {directory}, valid until {certificate_expires_at}; now start \
             the daemon\n"
        )
    })?;
    Ok(Exit::Ok)
}
