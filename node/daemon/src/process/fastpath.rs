//! Sets up the fast path at startup.

use tidegate_config::{Config, FastPathMode, Role};
use tidegate_dataplane::fastpath::FastPathMemory;
use tidegate_xdp::fastpath::FastPathMaps;

/// The BPF maps of the fast path, or the reason that it is unavailable.
pub(crate) struct FastPathSetup(Result<FastPathMaps, String>);

impl FastPathSetup {
    pub(crate) fn open(config: &Config, hash_key: [u64; 2]) -> FastPathSetup {
        if config.role != Role::Node || config.fastpath_mode == FastPathMode::Off {
            return FastPathSetup(Err("`express.mode` is \"off\"".to_owned()));
        }
        let maps = FastPathMaps::create(config.session_table_capacity, config.workers.worker_count, hash_key);
        let maps = maps.map(|mut maps| {
            maps.assume_veth_accepts_redirect = config.fastpath_mode == FastPathMode::On;
            maps
        });
        FastPathSetup(maps.map_err(|error| {
            tracing::warn!(%error, "cannot set up the fast path; the workers will forward all packets");
            error.to_string()
        }))
    }

    pub(crate) fn into_maps(self) -> Result<FastPathMaps, String> {
        self.0
    }

    pub(crate) fn memory(&self) -> Option<FastPathMemory> {
        self.0.as_ref().ok().map(FastPathMaps::shared_memory)
    }
}
