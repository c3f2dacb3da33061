//! Sets up the XDP fast path at startup.

use tidegate_config::{Config, ExpressMode, Role};
use tidegate_dataplane::express::ExpressMemory;
use tidegate_xdp::express::ExpressMaps;

/// The BPF maps of the XDP fast path, or the reason that it is unavailable.
pub(crate) struct ExpressLane(pub(crate) Result<ExpressMaps, String>);

impl ExpressLane {
    pub(crate) fn open(config: &Config, key: [u64; 2]) -> ExpressLane {
        if config.role != Role::Node || config.express == ExpressMode::Off {
            return ExpressLane(Err("`express.mode` is \"off\"".to_owned()));
        }
        let maps = ExpressMaps::create(config.capacity, config.workers.count, key);
        let maps = maps.map(|mut maps| {
            maps.trusts_veth = config.express == ExpressMode::On;
            maps
        });
        ExpressLane(maps.map_err(|error| {
            tracing::warn!(%error, "cannot set up the XDP fast path; the workers will forward all packets");
            error.to_string()
        }))
    }

    pub(crate) fn memory(&self) -> Option<ExpressMemory> {
        self.0.as_ref().ok().map(ExpressMaps::memory)
    }
}
