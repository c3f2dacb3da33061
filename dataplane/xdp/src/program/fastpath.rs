//! Loads the optional builds of the XDP program, configures the fast path in them, and checks whether an
//! interface can use it.

use super::config::ProgramConfig;
use super::variant::{self, BuildVariant};
use super::{COUNTERS_MAP_NAME, Hook, PROGRAM_NAME, XdpProgram, missing_map_error, to_load_error};
use crate::error::PortError;
use crate::fastpath::{self, FastPathMaps};
use crate::port::InterfaceInfo;
use crate::socket::SocketMode;
use crate::sys::ProgramKind;
use crate::{ethtool, netdev, nic_quirks, sys};
use aya::maps::{Array, Map};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use tidegate_dataplane::fastpath::FastPathMemory;
use tidegate_dataplane::route::PortId;

const VLAN_PORTS_MAP_NAME: &str = "vlan_ports";

impl XdpProgram {
    /// Enables the fast path for untagged packets received on this device, which belong to `port`. `None`
    /// disables the fast path for these packets.
    pub(crate) fn configure_fastpath(
        &mut self,
        port: Option<PortId>,
        mac: [u8; 6],
        maps: &FastPathMaps,
    ) -> Result<(), PortError> {
        let fastpath_port: u32 = port.map_or(0, fastpath::bpf_port_number);
        self.update_fastpath_config(ProgramConfig { mac, fastpath_port, ..self.config }, maps)
    }

    /// Enables the fast path for packets received on this device in `vlan`, which belong to `port`. `None`
    /// disables the fast path for these packets. The port also needs [`FastPathMaps::enable_vlan_egress`].
    /// VLAN 0 is ignored, because priority-tagged frames always take the slow path.
    pub fn configure_vlan_fastpath(
        &mut self,
        vlan: u16,
        port: Option<PortId>,
        maps: &FastPathMaps,
    ) -> Result<(), PortError> {
        if vlan == 0 {
            return Ok(());
        }
        self.update_fastpath_config(self.config, maps)?;
        let map: &mut Map =
            self.bpf.map_mut(VLAN_PORTS_MAP_NAME).ok_or_else(|| missing_map_error(VLAN_PORTS_MAP_NAME))?;
        Array::<_, u32>::try_from(map)
            .and_then(|mut ports| ports.set(u32::from(vlan), port.map_or(0, fastpath::bpf_port_number), 0))
            .map_err(|e| to_load_error(&e))
    }

    /// Adds the parameters of the flow index to `config`, and writes the result if it differs from the
    /// program's settings.
    fn update_fastpath_config(
        &mut self,
        config: ProgramConfig,
        maps: &FastPathMaps,
    ) -> Result<(), PortError> {
        let memory: FastPathMemory = maps.shared_memory();
        self.update_config(ProgramConfig {
            fastpath_index_mask: memory.bucket_index_mask(),
            hash_key: memory.hash_key,
            ..config
        })
    }

    /// Returns the reason that the fast-path build could not be loaded or attached, if it failed.
    pub(crate) fn fastpath_error(&self) -> Option<&str> {
        self.fastpath_error.as_deref()
    }

    /// Loads the fast-path build for tests, without attaching it. Untagged frames passed to
    /// [`XdpProgram::test_run`] are treated as received on `port`.
    pub fn load_with_fastpath(
        port: Option<PortId>,
        mac: [u8; 6],
        maps: &FastPathMaps,
    ) -> Result<XdpProgram, PortError> {
        let mut program = XdpProgram::load(&BTreeSet::new())?;
        let fd = program.load_variant(
            BuildVariant { reads_vlan_from_metadata: false, has_fastpath: true, has_frags: false },
            None,
            Some(maps),
        );
        program.program_variant_fd = Some(fd.map_err(|e| to_load_error(&e))?);
        program.configure_fastpath(port, mac, maps)?;
        Ok(program)
    }

    pub(super) fn load_variant(
        &self,
        variant: BuildVariant,
        device: Option<&InterfaceInfo>,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> io::Result<OwnedFd> {
        let ifindex: Option<u32> = device.filter(|_| variant.reads_vlan_from_metadata).map(|it| it.ifindex);
        let kind = ProgramKind::Xdp { ifindex, has_frags: variant.has_frags };
        self.load_with_own_maps(variant::object_of(variant), PROGRAM_NAME, kind, fastpath_maps)
    }

    pub(super) fn load_with_own_maps(
        &self,
        object: &[u8],
        name: &str,
        kind: ProgramKind,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> io::Result<OwnedFd> {
        let map = |name: &str| {
            let shared = fastpath_maps.and_then(|maps| maps.map(name, kind));
            shared
                .or_else(|| self.bpf.map(name))
                .or_else(|| (name == COUNTERS_MAP_NAME).then_some(&self.counters.counter_map))
        };
        variant::load_with_maps(object, name, kind, map)
    }
}

/// The result of checking whether an interface can use the XDP fast path.
pub(crate) enum FastPathSupport {
    /// The interface cannot use the fast path, for this reason.
    Unsupported(String),
    /// The kernel reports that the interface can transmit redirected frames.
    Supported,
    /// The kernel cannot report whether the interface can transmit redirected frames, but the driver's name
    /// or the configuration implies it. The interface is excluded from the fast path if it rejects a frame,
    /// except around a carrier change. It is also excluded if rejections cannot be counted.
    Assumed,
}

/// Checks whether the fast path can receive and transmit on an interface. If `assume_veth_redirect` is true,
/// a veth peer is assumed to accept redirected frames when the kernel cannot report it.
pub(crate) fn check_fastpath_support(
    device: &InterfaceInfo,
    program: &XdpProgram,
    socket_mode: SocketMode,
    assume_veth_redirect: bool,
) -> FastPathSupport {
    let unsupported = |reason: &str| FastPathSupport::Unsupported(reason.to_owned());
    if let Some(reason) = program.fastpath_error() {
        return unsupported(reason);
    }
    if program.hook() == Hook::Tc {
        return FastPathSupport::Supported;
    }
    let (driver, is_veth) = (ethtool::driver_name(&device.name), device.link_kind.as_deref() == Some("veth"));
    if let Some(blocker) = nic_quirks::fastpath_blocker(
        &device.name,
        &driver,
        socket_mode,
        device.tx_queues,
        sys::online_cpu_count(),
    ) {
        return FastPathSupport::Unsupported(blocker);
    }
    match netdev::supports_redirect_tx(device.ifindex) {
        Ok(Some(true)) => FastPathSupport::Supported,
        Ok(Some(false)) if is_veth => unsupported(
            "the veth peer does not accept XDP-redirected frames; run \
                `ethtool -K INTERFACE gro on` for the other end of the veth pair",
        ),
        Ok(Some(false)) => unsupported("the driver cannot transmit XDP-redirected frames"),
        Ok(None) if nic_quirks::supports_redirect_tx(&driver) || is_veth && assume_veth_redirect => {
            FastPathSupport::Assumed
        }
        Ok(None) if is_veth => unsupported(
            "Linux before 6.3 does not report whether the veth peer accepts XDP-redirected frames. To \
                use the XDP fast path anyway, run `ethtool -K INTERFACE gro on` for the other end of the \
                veth pair, and then set `express.mode = \"on\"` in node.toml",
        ),
        Ok(None) => FastPathSupport::Unsupported(format!(
            "Tidegate cannot tell whether the {driver} driver can transmit XDP-redirected frames. Linux \
             reports this capability only in version 6.3 and later"
        )),
        Err(error) => FastPathSupport::Unsupported(format!(
            "Tidegate could not check whether this interface supports the fast path ({error})"
        )),
    }
}
