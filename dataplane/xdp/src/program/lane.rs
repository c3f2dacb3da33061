//! Loads the optional builds of the XDP program, configures the fast path in them, and checks whether an
//! interface can use it.

use super::sockets::SocketFacts;
use super::variant::{self, Variant};
use super::{COUNTERS, Program, load_error};
use crate::error::PortError;
use crate::express::{self, ExpressMaps};
use crate::netlink::XdpMode;
use crate::port::CandidatePort;
use crate::socket::SocketMode;
use crate::{cards, ethtool, netdev, sys};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use tidegate_dataplane::route::PortId;

impl Program {
    /// Enables the fast path for packets received on this interface, identifying it as `port`. `None`
    /// disables the fast path.
    pub(crate) fn set_express(
        &mut self,
        port: Option<PortId>,
        mac: [u8; 6],
        maps: &ExpressMaps,
    ) -> Result<(), PortError> {
        let memory = maps.memory();
        let facts = SocketFacts {
            mac,
            port: port.map_or(0, express::number),
            index_mask: memory.index_mask(),
            key: memory.key,
            ..self.sockets
        };
        if facts == self.sockets {
            return Ok(());
        }
        self.sockets = facts;
        self.tell_sockets()
    }

    /// Returns the reason that the fast-path build could not be loaded or attached, if it failed.
    pub(crate) fn without_express(&self) -> Option<&str> {
        self.without_express.as_deref()
    }

    /// Loads the fast-path build for tests, without attaching it. Frames passed to [`Program::run`] are
    /// treated as received on `port`.
    pub fn load_express(port: PortId, mac: [u8; 6], maps: &ExpressMaps) -> Result<Program, PortError> {
        let mut program = Program::load(&BTreeSet::new())?;
        let fd = program.load_variant(Variant { beside: false, express: true }, None, Some(maps));
        program.variant = Some(fd.map_err(|e| load_error(&e))?);
        program.set_express(Some(port), mac, maps)?;
        Ok(program)
    }

    pub(super) fn load_variant(
        &self,
        variant: Variant,
        device: Option<&CandidatePort>,
        express: Option<&ExpressMaps>,
    ) -> io::Result<OwnedFd> {
        let map = |name: &str| {
            let shared = express.and_then(|maps| maps.map(name));
            shared.or_else(|| self.bpf.map(name)).or_else(|| (name == COUNTERS).then_some(&self.counters.map))
        };
        variant::load(variant, map, device.map(|device| device.ifindex))
    }
}

/// The result of checking whether an interface can use the XDP fast path.
pub(crate) enum LanePlace {
    /// The interface cannot use the fast path, for this reason.
    No(String),
    /// The kernel reports that the interface can transmit redirected frames.
    Yes,
    /// The kernel cannot report whether the interface can transmit redirected frames, but the driver's name
    /// or the configuration implies it. The interface is excluded from the fast path if it rejects a frame,
    /// except around a carrier change. It is also excluded if rejections cannot be counted.
    Presumably,
}

/// Checks whether the fast path can receive and transmit on an interface. If `trusts_veth` is true, a veth
/// peer is assumed to accept redirected frames when the kernel cannot report it.
pub(crate) fn place(
    device: &CandidatePort,
    program: &Program,
    sockets: SocketMode,
    trusts_veth: bool,
) -> LanePlace {
    let no = |why: &str| LanePlace::No(why.to_owned());
    if program.mode() != XdpMode::Driver {
        return no("the interface uses generic XDP mode, but the XDP fast path needs native XDP");
    }
    if let Some(refused) = program.without_express() {
        return no(refused);
    }
    let (driver, is_veth) = (ethtool::driver(&device.name), device.kind.as_deref() == Some("veth"));
    if let Some(obstacle) =
        cards::obstacle(&device.name, &driver, sockets, device.tx_queues, sys::processors())
    {
        return LanePlace::No(obstacle);
    }
    match netdev::takes_frames(device.ifindex) {
        Ok(Some(true)) => LanePlace::Yes,
        Ok(Some(false)) if is_veth => no("the veth peer does not accept XDP-redirected frames; run \
                `ethtool -K INTERFACE gro on` for the other end of the veth pair"),
        Ok(Some(false)) => no("the driver cannot transmit XDP-redirected frames"),
        Ok(None) if cards::sends_redirected(&driver) || is_veth && trusts_veth => LanePlace::Presumably,
        Ok(None) if is_veth => {
            no("Linux before 6.3 does not report whether the veth peer accepts XDP-redirected frames. To \
                use the XDP fast path anyway, run `ethtool -K INTERFACE gro on` for the other end of the \
                veth pair, and then set `express.mode = \"on\"` in node.toml")
        }
        Ok(None) => LanePlace::No(format!(
            "Tidegate cannot tell whether the {driver} driver can transmit XDP-redirected frames. Linux \
             reports this capability only in version 6.3 and later"
        )),
        Err(error) => LanePlace::No(format!(
            "Tidegate could not check whether this interface supports the fast path ({error})"
        )),
    }
}
