//! The periodic check of an open port. It tracks changes to the interface, repairs what it can and reports
//! other faults.

use super::devices::Device;
use super::health::{Sample, Symptom};
use super::queues::CopyReason;
use super::{OpenPort, OpenPorts, PortTable};
use crate::cutter::Cutter;
use crate::error::PortError;
use crate::netlink::XdpMode;
use crate::pipeline::Pipeline;
use crate::port::CandidatePort;
use crate::program::{self, GenericReason, QUEUES_MAX};
use crate::socket::SocketMode;
use crate::worker::TAG_LEN;
use crate::{cards, ethtool};
use std::time::Instant;
use tidegate_dataplane::route::PortId;

/// The result of checking an open port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Care {
    /// Number of receive queues.
    pub queues: u32,
    /// A log message about a repair that was made or attempted.
    pub mended: Option<String>,
    /// The reason that the interface loses traffic, with advice on how to fix it.
    pub trouble: Option<String>,
    /// True if `trouble` means that the interface does not forward, which counts like a lost carrier.
    pub is_not_forwarding: bool,
    /// The reason that the interface cannot use the XDP fast path, or `None` if it can.
    pub no_express: Option<String>,
}

/// A decision to close an interface's sockets and open it again.
struct Reopen {
    /// The change that requires reopening, for the log.
    cause: String,
    /// The reason, if any, that native XDP must not be tried.
    generic: Option<GenericReason>,
}

impl<P: Pipeline> OpenPorts<P> {
    /// Checks an open port and repairs what it can; packets may be lost during a repair. Call it about once a
    /// second, and after a link event. After an error other than `PortError::Stopped`, the port is closed and
    /// may be opened again.
    pub fn look_after(&self, port: PortId) -> Result<Care, PortError> {
        let mut table = self.table();
        let Some(index) = table.open.get(&port).map(|open| open.segment.device) else {
            return Err(PortError::Closed);
        };
        let mut care = Care::default();
        // If the interface was deleted, the caller closes the port, because the caller monitors the kernel's
        // interfaces.
        if let Ok(now) = CandidatePort::at(index) {
            let reopen: Option<Reopen> = match self.put_program_back(&mut table, port, &now) {
                Ok(mended) => {
                    care.mended = mended;
                    self.reason_to_reopen(&table, &now)
                }
                // The interface has changed while it had no program, and needs the other XDP mode now.
                Err(error @ PortError::Attach { .. }) => {
                    Some(Reopen { cause: error.to_string(), generic: None })
                }
                Err(error) => {
                    care.is_not_forwarding = matches!(error, PortError::ForeignProgram { .. });
                    care.trouble = Some(error.to_string());
                    None
                }
            };
            if let Some(Reopen { cause, generic }) = reopen {
                self.renew(&mut table, index, generic)?;
                care.mended = Some(format!(
                    "Tidegate restarted forwarding on interface {}, and may have dropped some packets. \
                     Reason: {cause}",
                    now.name
                ));
            } else if care.trouble.is_none() {
                care.mended = self.check_program_runs(&mut table, &now).or(care.mended);
                care.trouble = table.devices.get(&index).and_then(describe_symptom);
                care.is_not_forwarding = care.trouble.is_some();
            }
            care.no_express = self.follow_express(&mut table, port, &now);
            care.trouble = care.trouble.or_else(|| self.trouble(&mut table, index, now));
        }
        care.queues = table.devices.get(&index).map_or(0, |device| device.info.rx_queues);
        Ok(care)
    }

    /// Reattaches the XDP program if it has been removed from the interface, and then returns a log message.
    fn put_program_back(
        &self,
        table: &mut PortTable,
        port: PortId,
        now: &CandidatePort,
    ) -> Result<Option<String>, PortError> {
        let Some(device) = table.devices.get(&now.ifindex).filter(|device| !device.is_sound()) else {
            return Ok(None);
        };
        device.program.put_again(now)?;
        table.record_attach(now.ifindex);
        self.counted().entry(port).or_default().put_back += 1;
        Ok(Some(format!(
            "Tidegate's XDP program was missing from interface {}, and has been reattached",
            now.name
        )))
    }

    /// Samples the health of an interface. In native mode, replaces the XDP program if the driver may have
    /// lost it: after the link comes up (unless that would reset the link), and, with a rate limit, when
    /// frames bypass the program. Returns a log message in the second case, or if the replacement fails.
    fn check_program_runs(&self, table: &mut PortTable, now: &CandidatePort) -> Option<String> {
        let device: &mut Device = table.devices.get_mut(&now.ifindex)?;
        let is_bypassed: bool = self.sample_health(device, now);
        if device.program.mode() == XdpMode::Generic {
            return None;
        }
        let recovery = table.recovery.entry(now.ifindex).or_default();
        let is_back_up: bool = recovery.observe_link(now.link, Instant::now())
            && !cards::resets_link_on_replace(&ethtool::driver(&now.name));
        if !(is_back_up || is_bypassed && recovery.bypass_repairs.try_acquire(Instant::now())) {
            return None;
        }
        let replaced = device.program.replace_in_place(now, table.express.maps.as_ref().ok());
        table.record_attach(now.ifindex);
        self.sample_health(table.devices.get_mut(&now.ifindex)?, now);
        match replaced {
            Ok(()) => is_bypassed.then(|| {
                format!(
                    "Tidegate reattached to interface {} because packets were bypassing the XDP program. \
                     Some transit traffic may have been dropped",
                    now.name
                )
            }),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Passes the interface's counters to the health check if a sample is due. Returns true if frames are
    /// bypassing the XDP program and the caller should try to replace it.
    fn sample_health(&self, device: &mut Device, now: &CandidatePort) -> bool {
        if !device.health.is_due(Instant::now()) {
            return false;
        }
        let segmenter: Option<u32> = device.cutter.as_ref().map(|cutter| cutter.receives.ifindex);
        let published = self.workers.published();
        let sockets = published.iter().flat_map(|worker| &worker.sockets);
        let sockets =
            sockets.filter(|((ifindex, _), _)| *ifindex == now.ifindex || Some(*ifindex) == segmenter);
        let sample: Sample = Sample {
            is_link_up: now.link.is_up,
            is_zero_copy: device.socket_mode == SocketMode::ZeroCopy,
            // Read in this order, every frame that is counted in the stack is also counted as passed.
            stack_frames: device.program.stack_frames(),
            passed_frames: device.program.stats().passed(),
            sockets: sockets.map(|(key, state)| (*key, *state)).collect(),
        };
        device.health.observe(sample, Instant::now())
    }

    /// Returns why an interface loses some of its traffic, with the fix, or `None` if no such problem is
    /// found.
    fn trouble(&self, table: &mut PortTable, index: u32, now: CandidatePort) -> Option<String> {
        let has_vlans = |open: &OpenPort| open.segment.device == index && open.segment.vlan != 0;
        let tag = if table.open.values().any(has_vlans) { TAG_LEN as u32 } else { 0 };
        let fits = now.check_mtu(self.workers.area().config().frame_bytes, tag);
        let CandidatePort { name, rx_queues: queues, mtu, .. } = now;
        let device = table.devices.get_mut(&index)?;
        let count = device.program.stats().drop_too_large;
        let lately = device.too_large.lately(count, mtu);
        if queues > QUEUES_MAX {
            return Some(PortError::Queues { name, queues, most: QUEUES_MAX }.to_string());
        }
        if let Err(error) = fits {
            return Some(error.to_string());
        }
        match device.health.queues_without_buffers() {
            0 => lately.then(|| PortError::TooLarge { name, mtu, count }.to_string()),
            starved => Some(format!(
                "interface {name} has no packet buffers for {starved} of its receive queues. All transit \
                 traffic on those queues is dropped. Raise `frames.per_worker` in node.toml, or reduce the \
                 number of queues with `ethtool -L`"
            )),
        }
    }

    /// Returns why an interface must be opened again, or `None` if its program and sockets still fit it.
    fn reason_to_reopen(&self, table: &PortTable, now: &CandidatePort) -> Option<Reopen> {
        let device: &Device = table.devices.get(&now.ifindex)?;
        let before: &CandidatePort = &device.info;
        let generic: Option<&GenericReason> = device.program.generic_reason();
        let reopen =
            |cause: String| Some(Reopen { cause, generic: generic.filter(|it| it.is_permanent).cloned() });
        let mtu_change = || format!("the MTU changed from {} to {}", before.mtu, now.mtu);
        if (now.rx_queues, now.tx_queues) != (before.rx_queues, before.tx_queues)
            && now.rx_queues <= QUEUES_MAX
        {
            return reopen(format!(
                "the queue counts changed from {} receive and {} transmit to {} receive and {} transmit",
                before.rx_queues, before.tx_queues, now.rx_queues, now.tx_queues
            ));
        }
        if device.health.has_surplus_buffers() {
            let cause: String = "this automatic restart frees unused packet buffers".to_owned();
            return Some(Reopen { cause, generic: generic.cloned() });
        }
        if let Some(reason) = generic {
            if now.mtu != before.mtu {
                return reopen(mtu_change());
            }
            if !reason.is_permanent && ethtool::features(&now.name) != device.features {
                return reopen("the offload features changed".to_owned());
            }
            // The GSO segmenter depends on the MAC address.
            let is_intact: bool =
                now.mac == before.mac && device.cutter.as_ref().is_none_or(Cutter::is_sound);
            let cause: &str = if now.mac == before.mac {
                "a helper interface that Tidegate had created (`tgcut*` or `tgrcv*`) was deleted"
            } else {
                "the MAC address changed"
            };
            return (!is_intact).then(|| Reopen { cause: cause.to_owned(), generic: generic.cloned() });
        }
        if device.program.stats().drop_other_device > 0 {
            let reason: &str = "native XDP does not work here, because this interface is built on other \
                interfaces (like a bond)";
            let cause: String = format!("{reason}. Tidegate switched to generic XDP");
            return Some(Reopen { cause, generic: Some(GenericReason::permanent(reason)) });
        }
        let fits_zero_copy: bool =
            CopyReason::find(XdpMode::Driver, now.mtu, self.frame_capacity()).is_none();
        let could_split: bool = (device.socket_mode == SocketMode::ZeroCopy && !fits_zero_copy)
            || (now.mtu != before.mtu && program::native_obstacle(now).is_some());
        let may_use_zero_copy: bool =
            fits_zero_copy && matches!(device.copy_reason, Some(CopyReason::MtuAbove(_)));
        if could_split || may_use_zero_copy { reopen(mtu_change()) } else { None }
    }
}

/// Returns the message for an interface that does not forward, or `None` if it shows no symptom.
fn describe_symptom(device: &Device) -> Option<String> {
    let name: &str = &device.info.name;
    let symptom: String = match device.health.symptom()? {
        Symptom::Bypass => {
            "packets are reaching the kernel without passing through the XDP program".to_owned()
        }
        Symptom::TransmitStall { queue } => format!("transmit queue {queue} is stuck"),
    };
    Some(format!(
        "{name} is not forwarding: {symptom}. Check `dmesg` for driver errors. To recover, either set the \
         link down and up again or restart the daemon"
    ))
}
