//! Attaches, lists and removes programs at the TC hooks, and leaves the operator's qdiscs and filters alone.
//!
//! A program is attached through tcx, without a link. Before Linux 6.6, it is a `cls_bpf` filter with the first usable
//! priority. Both kinds outlive the process.

mod actions;

use crate::netlink::send_request;
use crate::port::InterfaceInfo;
use crate::sys;
use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};
use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Nla, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption, TcStats};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::LazyLock;

/// This name also identifies a filter that an earlier run left.
const FILTER_NAME: &[u8] = b"tidegate_cut\0";
const PROGRAM_NAME_PREFIX: &[u8] = b"tidegate_";
/// Other software replaces the filter with handle 1 without looking at it.
const FIRST_HANDLE: u32 = 0x7467;
const BPF_KIND: &str = "bpf";
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_ID: u16 = 11;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const CREATE: u16 = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;

/// Returns false before Linux 6.6, and if a test has set `TIDEGATE_NO_TCX` to imitate such a kernel.
fn kernel_has_tcx() -> bool {
    static HAS_TCX: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os("TIDEGATE_NO_TCX").is_none()
            && SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok()
    });
    *HAS_TCX
}

/// The ingress or egress hook of an interface.
#[derive(Clone, Copy)]
pub(crate) struct TcHook<'a> {
    device: &'a InterfaceInfo,
    is_egress: bool,
}

/// Something that runs at a hook.
enum Entry {
    Tcx(Box<ProgramInfo>),
    Filter(TcMessage),
}

impl<'a> TcHook<'a> {
    pub(crate) fn ingress(device: &'a InterfaceInfo) -> TcHook<'a> {
        TcHook { device, is_egress: false }
    }

    pub(crate) fn egress(device: &'a InterfaceInfo) -> TcHook<'a> {
        TcHook { device, is_egress: true }
    }

    /// Attaches a program as early as possible, and only then removes Tidegate's previous one.
    pub(crate) fn attach(self, program: BorrowedFd<'_>) -> io::Result<()> {
        let before: Vec<Entry> = self.entries()?;
        if kernel_has_tcx() {
            match sys::attach_tcx_first(self.device.ifindex, self.is_egress, program) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if before.first().is_some_and(Entry::is_own) {
                        return Ok(());
                    }
                    // The kernel cannot move a program to the front.
                    sys::detach_tcx(self.device.ifindex, self.is_egress, program)?;
                    return sys::attach_tcx_first(self.device.ifindex, self.is_egress, program);
                }
                result => result?,
            }
        } else {
            let is_taken = |handle: &u32| {
                before.iter().filter_map(Entry::filter).any(|it| u32::from(it.header.handle) == *handle)
            };
            let handle: u32 = (FIRST_HANDLE..u32::MAX).find(|it| !is_taken(it)).unwrap_or_default();
            self.add_filter(program, first_usable_priority(&before), handle)?;
        }
        self.remove_own(&before)
    }

    /// Removes Tidegate's program, and returns true if there was one.
    pub(crate) fn detach(self) -> io::Result<bool> {
        let entries: Vec<Entry> = self.entries()?;
        self.remove_own(&entries).map(|()| entries.iter().any(Entry::is_own))
    }

    /// Returns the kernel's id of Tidegate's program, which may be that of an earlier process.
    pub(crate) fn own_program_id(self) -> Option<u32> {
        match self.entries().ok()?.into_iter().find(Entry::is_own)? {
            Entry::Tcx(program) => Some(program.id()),
            Entry::Filter(filter) => {
                Some(u32::from_ne_bytes(*bpf_option(&filter, TCA_BPF_ID)?.first_chunk()?))
            }
        }
    }

    /// Describes the foreign program that runs first, if there is one.
    pub(crate) fn earlier_program(self) -> Option<String> {
        self.entries().ok()?.first().filter(|it| !it.is_own()).map(Entry::describe)
    }

    /// Describes a filter that redirects IP packets before Tidegate's program runs, if there is one.
    pub(crate) fn earlier_redirect(self) -> Option<String> {
        let entries: Vec<Entry> = self.entries().ok()?;
        let mut earlier = entries.iter().take_while(|it| !it.is_own());
        earlier.find(|it| it.filter().is_some_and(actions::redirects_ip_packets)).map(Entry::describe)
    }

    /// Returns false if a foreign filter would run before a program that is attached now.
    pub(crate) fn can_run_first(self) -> bool {
        kernel_has_tcx() || self.entries().is_ok_and(|it| first_usable_priority(&it) == 1)
    }

    /// Returns everything at the hook, in the order in which it runs.
    fn entries(self) -> io::Result<Vec<Entry>> {
        let mut query: TcMessage = self.message();
        query.attributes.push(TcAttribute::Chain(0));
        let filters =
            send_request(Message::GetTrafficFilter(query), NLM_F_DUMP)?.into_iter().filter_map(|reply| {
                let Message::NewTrafficFilter(filter) = reply else { return None };
                // A message without a handle introduces the filters of one priority.
                (kind(&filter) != BPF_KIND || filter.header.handle != TcHandle::UNSPEC)
                    .then_some(Entry::Filter(filter))
            });
        Ok(self.tcx_programs().into_iter().flatten().map(Box::new).map(Entry::Tcx).chain(filters).collect())
    }

    /// Returns `None` if the kernel has no tcx.
    fn tcx_programs(self) -> Option<Vec<ProgramInfo>> {
        let hook: TcAttachType = if self.is_egress { TcAttachType::Egress } else { TcAttachType::Ingress };
        // The interface may have been renamed.
        let name: String = crate::netlink::get_link(self.device.ifindex).ok()??.name;
        SchedClassifier::query_tcx(&name, hook).ok().map(|(_, programs)| programs)
    }

    /// Adds a filter, which runs before the existing ones of the same priority.
    fn add_filter(self, program: BorrowedFd<'_>, priority: u32, handle: u32) -> io::Result<()> {
        let mut qdisc: TcMessage = self.message();
        (qdisc.header.parent, qdisc.header.handle) =
            (TcHandle::CLSACT, TcHandle { minor: 0, ..TcHandle::CLSACT });
        qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
        match send_request(Message::NewQueueDiscipline(qdisc), CREATE) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let options: [(u16, &[u8]); 3] = [
            (TCA_BPF_FD, &program.as_raw_fd().to_ne_bytes()),
            (TCA_BPF_NAME, FILTER_NAME),
            (TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()),
        ];
        let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value.to_vec())));
        let mut filter: TcMessage = self.message();
        (filter.header.info, filter.header.handle) = (info_for_all_protocols(priority), handle.into());
        filter.attributes =
            vec![TcAttribute::Kind(BPF_KIND.to_owned()), TcAttribute::Options(options.into())];
        send_request(Message::NewTrafficFilter(filter), CREATE).map(drop)
    }

    fn remove_own(self, entries: &[Entry]) -> io::Result<()> {
        entries.iter().filter(|it| it.is_own()).try_for_each(|entry| match entry {
            Entry::Tcx(program) => sys::detach_tcx(
                self.device.ifindex,
                self.is_egress,
                program.fd().map_err(io::Error::other)?.as_fd(),
            ),
            Entry::Filter(filter) => {
                let request = TcMessage::from_parts(
                    filter.header.clone(),
                    vec![TcAttribute::Kind(BPF_KIND.to_owned())],
                );
                send_request(Message::DelTrafficFilter(request), NLM_F_ACK).map(drop)
            }
        })
    }

    fn message(self) -> TcMessage {
        let mut message: TcMessage = TcMessage::with_index(self.device.ifindex as i32);
        let minor: u16 = if self.is_egress { TcHandle::MIN_EGRESS } else { TcHandle::MIN_INGRESS };
        message.header.parent = TcHandle { minor, ..TcHandle::CLSACT };
        message
    }
}

impl Entry {
    fn describe(&self) -> String {
        match self {
            Entry::Tcx(program) => {
                format!("the tcx program {:?} (id {})", program.name_as_str().unwrap_or("?"), program.id())
            }
            Entry::Filter(filter) => {
                format!("a `{}` filter with priority {}", kind(filter), filter.header.info >> 16)
            }
        }
    }

    fn is_own(&self) -> bool {
        match self {
            Entry::Tcx(program) => program.name().starts_with(PROGRAM_NAME_PREFIX),
            Entry::Filter(filter) => bpf_option(filter, TCA_BPF_NAME).is_some_and(|name| name == FILTER_NAME),
        }
    }

    fn filter(&self) -> Option<&TcMessage> {
        if let Entry::Filter(filter) = self { Some(filter) } else { None }
    }
}

/// Returns the counters of the qdisc through which an interface transmits.
pub(crate) fn root_qdisc_stats(ifindex: u32) -> Option<TcStats> {
    let query = Message::GetQueueDiscipline(TcMessage::with_index(ifindex as i32));
    send_request(query, NLM_F_DUMP).ok()?.into_iter().find_map(|reply| match reply {
        Message::NewQueueDiscipline(qdisc)
            if (qdisc.header.index, qdisc.header.parent) == (ifindex as i32, TcHandle::ROOT) =>
        {
            qdisc
                .attributes
                .into_iter()
                .find_map(|it| if let TcAttribute::Stats(stats) = it { Some(stats) } else { None })
        }
        _ => None,
    })
}

/// Only filters of the same kind and protocol can share a priority.
fn first_usable_priority(entries: &[Entry]) -> u32 {
    entries.iter().filter_map(Entry::filter).fold(1, |priority, filter| {
        let can_share: bool =
            kind(filter) == BPF_KIND && filter.header.info == info_for_all_protocols(priority);
        priority + u32::from(filter.header.info >> 16 == priority && !can_share)
    })
}

fn info_for_all_protocols(priority: u32) -> u32 {
    priority << 16 | u32::from((libc::ETH_P_ALL as u16).to_be())
}

fn kind(filter: &TcMessage) -> &str {
    filter
        .attributes
        .iter()
        .find_map(|it| if let TcAttribute::Kind(kind) = it { Some(kind.as_str()) } else { None })
        .unwrap_or("?")
}

/// Returns an option of a `cls_bpf` filter. The netlink library keeps these options as one unparsed attribute.
fn bpf_option(filter: &TcMessage, option: u16) -> Option<Vec<u8>> {
    let options: &TcOption = filter.attributes.iter().find_map(|it| match it {
        TcAttribute::Options(options) if kind(filter) == BPF_KIND => options.first(),
        _ => None,
    })?;
    let mut bytes: Vec<u8> = vec![0; options.value_len()];
    options.emit_value(&mut bytes);
    NlasIterator::new(&bytes).flatten().find(|it| it.kind() == option).map(|it| it.value().to_vec())
}
