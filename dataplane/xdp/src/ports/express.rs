//! Which ports take part in the express lane: looked at whenever a port is.

use super::{OpenPorts, PortTable};
use crate::express::{ExpressError, ExpressMaps};
use crate::pipeline::Pipeline;
use crate::port::CandidatePort;
use crate::program::lane::{self, LanePlace};
use std::collections::BTreeMap;
use tidegate_dataplane::route::{PortId, PortSet};

/// The lane as the ports have it.
pub(super) struct ExpressPorts {
    /// Or why there is none.
    pub(super) maps: Result<ExpressMaps, String>,
    /// Between these packets go by it.
    ports: PortSet,
    /// Ports of which only the driver's name speaks, or the configuration.
    presumed: BTreeMap<PortId, Presumed>,
    /// How many multipliers each port of the lane has.
    pub(super) multipliers: BTreeMap<PortId, usize>,
}

/// What a port that presumably takes redirected frames has refused, as of the last look.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Presumed {
    refusals: u64,
    /// How often its carrier came or went: a driver refuses frames in such a moment, too.
    carrier_changes: u64,
    /// It is out until the daemon starts again.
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
    /// Lets a port that is `now` like this take part, if it can. Why not, if it cannot.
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

    /// Whether a port that presumably takes redirected frames has refused some. Where losses are not counted nobody would
    /// notice, so no port is presumed to take them.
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

    /// Nothing that comes or goes by it takes the lane any more.
    pub(super) fn leave_express(&self, table: &mut PortTable, port: PortId) {
        if !table.express.ports.contains(port) {
            return;
        }
        // First the engines: from then on no session has a lane to it.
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
            // A worker that has stopped forwards nothing: its lease is over.
            let _ = self.workers.call_worker(worker, move |w, _| w.pipeline.set_express_ports(ports));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Red when a port that refuses frames stays in the lane, or one is put out because its cable was.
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
