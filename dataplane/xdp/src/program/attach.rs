//! Attaches the XDP program to an interface: initially, after it was removed externally, or as a replacement
//! for itself.

use super::mode::{self, GenericReason};
use super::sockets::SocketFacts;
use super::tags::{self, Tags};
use super::variant::{self, Variant};
use super::{Program, leftover, load_error, loaded};
use crate::error::PortError;
use crate::express::ExpressMaps;
use crate::netlink::{self, Attached, KernelRefusal, XdpMode};
use crate::port::CandidatePort;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

impl Program {
    /// Attaches the program in place of any that an earlier run left. Uses generic mode if `generic` gives a
    /// reason or if the driver refuses native mode, except for errors such as missing permissions (see
    /// `mode::allows_fallback`). The interface's sockets hold frames of up to `room` bytes.
    pub(crate) fn attach(
        mut self,
        device: &CandidatePort,
        generic: Option<GenericReason>,
        room: u32,
        local: &BTreeSet<IpAddr>,
        express: Option<&ExpressMaps>,
    ) -> Result<Program, PortError> {
        let leftover: Option<Attached> = leftover(device)?;
        self.set_local(local)?;
        self.sockets =
            SocketFacts { ifindex: device.ifindex, room, mac: device.mac, ..SocketFacts::default() };
        self.tell_sockets()?;
        self.before = leftover.and_then(|a| Some((loaded(a.id)?.fd().ok()?, a.mode?)));
        let tags: Tags = tags::find(device);
        self.sees_tags = tags == Tags::InFrame;
        self.generic = match generic {
            Some(reason) => Some(reason),
            None => match self.attach_native(device, tags, express) {
                Ok(()) => None,
                // If the attempt at native mode removed an earlier run's generic program, fall back whatever
                // the error, so that the interface is not left without a program.
                Err(refused)
                    if mode::allows_fallback(&refused.error)
                        || leftover.is_some_and(|it| it.mode == Some(XdpMode::Generic)) =>
                {
                    Some(mode::explain_refusal(device, &refused))
                }
                Err(refused) => return Err(cannot_attach(device, refused)),
            },
        };
        if self.generic.is_some() {
            install(device, self.plain()?, XdpMode::Generic).map_err(|e| cannot_attach(device, e))?;
        }
        self.id = attached_id(device);
        Ok(self)
    }

    /// Attaches, in native mode, the build with the most features that the kernel and the driver accept.
    fn attach_native(
        &mut self,
        device: &CandidatePort,
        tags: Tags,
        express: Option<&ExpressMaps>,
    ) -> Result<(), KernelRefusal> {
        // If the kernel cannot read VLAN tags from frame metadata, no build can distinguish other VLANs from
        // the interface's own traffic.
        let beside: bool = tags == Tags::Beside && variant::can_ask_for_tags();
        let builds: [Variant; 2] = [Variant { beside, express: true }, Variant { beside, express: false }];
        for build in builds.into_iter().filter(|v| if v.express { express.is_some() } else { v.beside }) {
            let attached = self.load_variant(build, Some(device), express).and_then(|fd| {
                install(device, fd.as_fd(), XdpMode::Driver)?;
                Ok(fd)
            });
            match attached {
                Ok(fd) => {
                    (self.build, self.variant) = (build, Some(fd));
                    self.sees_tags |= beside;
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(
                        device = device.name,
                        with_fast_path = build.express,
                        with_vlan_metadata = build.beside,
                        %error,
                        "the kernel rejected the XDP program with optional features enabled; retrying with \
                         fewer features"
                    );
                    if build.express {
                        self.without_express =
                            Some(format!("cannot load or attach the XDP fast path program ({error})"));
                    }
                }
            }
        }
        install(device, self.plain().map_err(std::io::Error::other)?, XdpMode::Driver)
    }

    /// Commits to this program by releasing the XDP program that it replaced. After this,
    /// [`Program::put_back`] does nothing.
    pub fn keep(&mut self) {
        self.before = None;
    }

    /// Restores the program that this one replaced, which may belong to another daemon. If there was none, this one stays
    /// attached and drops transit traffic.
    pub fn put_back(self, device: &CandidatePort) -> Result<(), PortError> {
        let Some((fd, mode)) = &self.before else { return Ok(()) };
        install(device, fd.as_fd(), *mode).map_err(|refused| cannot_attach(device, refused))
    }

    /// Attaches the program again after somebody removed it. Its sockets are still bound. Fails if the interface now has a
    /// foreign program.
    pub(crate) fn put_again(&self, device: &CandidatePort) -> Result<(), PortError> {
        leftover(device)?;
        install(device, self.loaded()?, self.mode()).map_err(|refused| cannot_attach(device, refused))
    }

    /// Atomically replaces the attached program with a copy that uses the same maps, and so the same sockets. This repairs a
    /// driver that has dropped its reference to the program. A copy is needed because the kernel does not call the driver
    /// when the same program is attached twice.
    pub(crate) fn replace_in_place(
        &mut self,
        device: &CandidatePort,
        express: Option<&ExpressMaps>,
    ) -> Result<(), PortError> {
        let copy: OwnedFd = match self.spare.take() {
            Some(copy) => copy,
            None => self.load_variant(self.build, Some(device), express).map_err(|e| load_error(&e))?,
        };
        // Loading takes long enough for somebody to attach a foreign program meanwhile.
        leftover(device)?;
        install(device, copy.as_fd(), self.mode()).map_err(|refused| cannot_attach(device, refused))?;
        self.spare = self.variant.replace(copy);
        self.id = attached_id(device);
        Ok(())
    }
}

/// Attaches a program. A program in the same mode is replaced atomically. One in the other mode is removed first, because the
/// kernel does not allow both. The caller has checked that an attached program is ours.
fn install(device: &CandidatePort, program: BorrowedFd<'_>, mode: XdpMode) -> Result<(), KernelRefusal> {
    let current: Option<XdpMode> = netlink::link(device.ifindex)?.and_then(|link| link.xdp?.mode);
    if let Some(other) = current.filter(|current| *current != mode) {
        netlink::set_xdp(device.ifindex, None, other)?;
    }
    netlink::set_xdp(device.ifindex, Some(program), mode)
}

fn attached_id(device: &CandidatePort) -> Option<u32> {
    Some(netlink::link(device.ifindex).ok()??.xdp?.id)
}

fn cannot_attach(device: &CandidatePort, refused: KernelRefusal) -> PortError {
    PortError::Attach { name: device.name.clone(), source: refused.into() }
}
