//! Decides which interfaces use the XDP fast path. The decision is repeated in each periodic port check.

use super::{OpenPorts, PortTable};
use crate::express::{ExpressError, ExpressMaps};
use crate::pipeline::Pipeline;
use crate::port::CandidatePort;
use crate::program::lane::{self, LanePlace};
use std::collections::BTreeMap;
use tidegate_dataplane::route::{PortId, PortSet};

/// The fast-path state of all ports.
pub(super) struct ExpressPorts {
    /// The fast path's maps, or the reason that the fast path is unavailable.
    pub(super) maps: Result<ExpressMaps, String>,
    /// The ports between which the fast path may forward.
    ports: PortSet,
    /// Ports that are assumed to accept redirected frames only because of their driver's name or the
    /// configuration.
    presumed: BTreeMap<PortId, Presumed>,
    /// Number of XDP batch transmitters on each fast-path port.
    pub(super) multipliers: BTreeMap<PortId, usize>,
}

/// Tracks redirect failures on an interface that is only assumed to accept redirected frames. The counters
/// hold their values at the previous periodic port check.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Presumed {
    refusals: u64,
    /// Number of carrier transitions. Failures around a transition are ignored, because a driver also rejects
    /// frames then.
    carrier_changes: u64,
    /// True if the interface is excluded from the fast path until the daemon restarts.
    refuses: bool,
}

impl Presumed {
    fn look(&mut self, refusals: u64, carrier_changes: u64) {
        self.refuses |= refusals > self.refusals && carrier_changes == self.carrier_changes;
        (self.refusals, self.carrier_changes) = (refusals, carrier_changes);
    }
}

impl ExpressPorts {
    pub(super) fn new(maps: Result<ExpressMaps, String>) -> ExpressPorts {
        ExpressPorts {
            maps,
            ports: PortSet::default(),
            presumed: BTreeMap::new(),
            multipliers: BTreeMap::new(),
        }
    }

    fn with(&self, port: PortId, takes_part: bool) -> PortSet {
        let rest = self.ports.iter().filter(|other| *other != port);
        rest.chain(takes_part.then_some(port)).collect()
    }
}

impl<P: Pipeline> OpenPorts<P> {
    /// Enables or disables the fast path on a port, given the interface's current state `now`. Returns the
    /// reason if the port cannot use the fast path.
    pub(super) fn follow_express(
        &self,
        table: &mut PortTable,
        port: PortId,
        now: &CandidatePort,
    ) -> Option<String> {
        let trusts_veth = match &table.express.maps {
            Ok(maps) => maps.trusts_veth,
            Err(why) => return Some(why.clone()),
        };
        let open = table.open.get(&port)?;
        let (index, is_vlan) = (open.segment.device, open.segment.vlan != 0);
        let place = match table.devices.get(&index) {
            _ if is_vlan => LanePlace::No("VLAN interfaces cannot use the XDP fast path".to_owned()),
            Some(device) => lane::place(now, &device.program, device.socket_mode, trusts_veth),
            None => LanePlace::No("Tidegate is not attached to the interface".to_owned()),
        };
        let obstacle = match place {
            LanePlace::No(why) => Some(why),
            LanePlace::Yes => None,
            LanePlace::Presumably => self.refuses(table, port, now),
        };
        if obstacle.is_some() {
            self.leave_express(table, port);
            return obstacle;
        }
        match self.join_express(table, port, now) {
            Ok(()) => None,
            Err(error) => Some(error.to_string()),
        }
    }

    /// Returns the reason to exclude a port that is only assumed to accept redirected frames, or `None` if it
    /// has rejected none. Rejections around a carrier change are ignored. If drops cannot be counted,
    /// failures would go unnoticed, so every such port is excluded.
    fn refuses(&self, table: &mut PortTable, port: PortId, now: &CandidatePort) -> Option<String> {
        let Some(losses) = self.losses() else {
            return Some(
                "the XDP fast path is disabled as a precaution: on this kernel, Tidegate cannot verify that \
                 the interface transmits XDP-redirected frames"
                    .to_owned(),
            );
        };
        let presumed = table.express.presumed.entry(port).or_default();
        presumed.look(losses.refusals(port), now.link.carrier_changes.into());
        presumed.refuses.then(|| {
            "the interface's driver or veth peer rejected frames that XDP redirected to it. The interface \
             will not use the XDP fast path until the daemon restarts"
                .to_owned()
        })
    }

    fn join_express(
        &self,
        table: &mut PortTable,
        port: PortId,
        now: &CandidatePort,
    ) -> Result<(), ExpressError> {
        let (Ok(maps), Some(device)) = (&mut table.express.maps, table.devices.get_mut(&now.ifindex)) else {
            return Ok(());
        };
        maps.open(port, now)?;
        if let Some(mut losses) = self.losses() {
            losses.follow(now.ifindex, port);
        }
        device.program.set_express(Some(port), now.mac, maps)?;
        self.set_express(table, port, true);
        self.add_multipliers(table, port, now);
        Ok(())
    }

    /// Disables the fast path for packets that enter or leave through this port.
    pub(super) fn leave_express(&self, table: &mut PortTable, port: PortId) {
        if !table.express.ports.contains(port) {
            return;
        }
        // Update the engines first, so that no session stays offloaded to this port.
        self.set_express(table, port, false);
        self.remove_multipliers(table, port);
        let Ok(maps) = &mut table.express.maps else { return };
        let device = table.open.get(&port).and_then(|open| table.devices.get_mut(&open.segment.device));
        let told = device.map_or(Ok(()), |device| device.program.set_express(None, device.info.mac, maps));
        if let Err(error) = told.map_err(ExpressError::from).and_then(|()| maps.close(port)) {
            tracing::error!(
                port = port.0,
                interface = table.open.get(&port).map(|open| open.info.name.as_str()),
                %error,
                "cleanup failed after Tidegate turned off the XDP fast path for this interface. Stale \
                 entries may remain in the kernel's BPF maps"
            );
        }
    }

    fn set_express(&self, table: &mut PortTable, port: PortId, takes_part: bool) {
        let ports = table.express.with(port, takes_part);
        if ports == table.express.ports {
            return;
        }
        table.express.ports = ports;
        for worker in 0..self.workers.count() {
            // Errors can be ignored: a stopped worker's lease expires, so the fast path stops forwarding its
            // sessions.
            let _ = self.workers.call_worker(worker, move |w, _| w.pipeline.set_express_ports(ports));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if a port that rejects frames stays in the fast path, or if a port is excluded because of a link
    // flap.
    #[test]
    fn a_port_that_refuses_frames_is_out_unless_its_carrier_had_gone() {
        let mut port = Presumed::default();
        port.look(0, 2);
        port.look(5, 4);
        assert!(!port.refuses, "its cable was out");
        port.look(5, 4);
        assert!(!port.refuses);
        port.look(6, 4);
        port.look(6, 4);
        assert!(port.refuses);
    }
}
