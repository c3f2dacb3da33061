//! Keeps the stored routes current. Notifications are applied as they arrive. A dump runs on another thread, so that
//! nothing waits for it, and the notifications that arrive meanwhile are applied to its result again.

use super::connections::sleep_until;
use super::dump_gaps::Gaps;
use super::route_changes::RouteChange;
use super::route_dump::{self, RouteDump};
use super::route_socket::{self, DATAGRAM_BYTES_MAX};
use super::route_store::KernelRoutes;
use futures::future::OptionFuture;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use rustix::io::Errno;
use std::io;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Other work gets a turn after this many notifications.
const NOTIFICATIONS_PER_STEP: usize = 512;
/// Further notifications stay in the socket until the dump has finished.
const CHANGES_PER_DUMP_MAX: usize = 32_768;
/// Forwarding starts after this many dumps, even if some IPv6 routes may still be missing.
const STARTUP_DUMPS_MAX: u32 = 8;
/// The pause after a dump is a multiple of its duration. The multiple grows by one after this many dumps in a row.
const DUMPS_PER_PAUSE_STEP: u32 = 4;
const PAUSE_MULTIPLE_MAX: u32 = 9;
/// The kernel neither announces the end of a route's lifetime nor its renewal, so a dump checks this soon afterwards.
const EXPIRY_CHECK_DELAY: Duration = Duration::from_millis(50);
/// Those checks are this far apart, plus this multiple of the duration of a dump.
const EXPIRY_CHECK_PAUSE: (Duration, u32) = (Duration::from_millis(500), 20);

/// The parts of the tables that still need a dump. Each dump narrows them down to its own gaps.
#[derive(Default)]
struct Doubts {
    /// The kernel may have routes here that the mirror has never seen.
    unread: Gaps,
    /// The kernel may have changed or removed known routes here.
    unconfirmed: Gaps,
}

impl Doubts {
    fn is_empty(&self) -> bool {
        self.unread.is_empty() && self.unconfirmed.is_empty()
    }
}

struct DumpResult {
    routes: KernelRoutes,
    remaining_doubts: Doubts,
    earliest_expiry: Option<Instant>,
}

struct RunningDump {
    result: JoinHandle<io::Result<DumpResult>>,
    started_at: Instant,
    later_changes: Vec<RouteChange>,
}

pub(super) struct RouteTracker {
    notifications: TokioSocket,
    buffer: Vec<u8>,
    doubts: Doubts,
    /// True while dumps are needed for another reason than a lifetime.
    is_outdated: bool,
    running_dump: Option<RunningDump>,
    dumps_in_a_row: u32,
    next_dump_at: Instant,
    earliest_expiry: Option<Instant>,
    next_expiry_check_at: Instant,
    has_backlog: bool,
    /// Overflows of the socket that the mirror has not counted yet.
    pub(super) overruns: u64,
    pub(super) have_rules_changed: bool,
}

impl RouteTracker {
    /// Subscribes to notifications, and brings `routes` up to date.
    pub(super) async fn start(routes: &mut KernelRoutes) -> io::Result<RouteTracker> {
        let mut tracker = RouteTracker {
            notifications: route_socket::subscribe()?,
            buffer: Vec::with_capacity(DATAGRAM_BYTES_MAX),
            doubts: Doubts { unread: Gaps::everything(), unconfirmed: Gaps::default() },
            is_outdated: true,
            running_dump: None,
            dumps_in_a_row: 0,
            next_dump_at: Instant::now(),
            earliest_expiry: None,
            next_expiry_check_at: Instant::now(),
            has_backlog: false,
            overruns: 0,
            have_rules_changed: false,
        };
        // An IPv4 dump resumes by address, so its gaps hardly ever hide a route and can be checked later.
        while tracker.running_dump.is_some()
            || tracker.doubts.unread.includes_ipv6() && tracker.dumps_in_a_row < STARTUP_DUMPS_MAX
        {
            tracker.next_dump_at = Instant::now();
            tracker.advance(routes).await?;
        }
        Ok(tracker)
    }

    /// Call this when the kernel may have changed routes without a notification.
    pub(super) fn request_dump(&mut self) {
        (self.doubts.unconfirmed, self.is_outdated) = (Gaps::everything(), true);
    }

    pub(super) fn is_behind(&self) -> bool {
        self.is_outdated || self.has_backlog
    }

    /// Waits for work, and does a bounded amount of it. Nothing is lost if the future is dropped.
    pub(super) async fn advance(&mut self, routes: &mut KernelRoutes) -> io::Result<()> {
        let may_read: bool =
            self.running_dump.as_ref().is_none_or(|dump| dump.later_changes.len() < CHANGES_PER_DUMP_MAX);
        let dump_at: Option<Instant> = match self.doubts.is_empty() {
            _ if self.running_dump.is_some() => None,
            true => self.earliest_expiry.map(|at| self.next_expiry_check_at.max(at + EXPIRY_CHECK_DELAY)),
            false => Some(self.next_dump_at),
        };
        let dumped: Option<DumpResult> = tokio::select! {
            Some(result) = OptionFuture::from(self.running_dump.as_mut().map(|dump| &mut dump.result)) => Some(result??),
            result = self.notifications.recv(&mut self.buffer), if may_read => self.apply_received(result, routes).map(|()| None)?,
            () = tokio::task::yield_now(), if may_read && self.has_backlog => None,
            () = sleep_until(dump_at) => None,
        };
        if let Some(dumped) = dumped
            && let Some(dump) = self.running_dump.take()
        {
            self.finish_dump(dump, dumped, routes);
        }
        self.has_backlog = self.read_notifications(routes)?;
        // A notification from before the dump could bring back a route that the kernel has silently removed since.
        if !self.has_backlog && dump_at.is_some_and(|at| at <= Instant::now()) {
            self.start_dump(routes);
        }
        Ok(())
    }

    fn start_dump(&mut self, routes: &KernelRoutes) {
        if self.doubts.is_empty() {
            // This dump checks the lifetimes.
            (self.earliest_expiry, self.doubts.unconfirmed) = (None, Gaps::everything());
        }
        let (mut routes, doubts, attempt) =
            (routes.clone(), std::mem::take(&mut self.doubts), self.dumps_in_a_row as usize);
        let result = tokio::task::spawn_blocking(move || {
            let RouteDump { routes: dumped, gaps, earliest_expiry } = route_dump::dump(None, attempt)?;
            let disputed: Gaps = routes.update_to(dumped, &gaps);
            let remaining_doubts = Doubts {
                unread: doubts.unread.intersection(&gaps),
                unconfirmed: doubts.unconfirmed.intersection(&disputed),
            };
            Ok(DumpResult { routes, remaining_doubts, earliest_expiry })
        });
        self.running_dump =
            Some(RunningDump { result, started_at: Instant::now(), later_changes: Vec::new() });
    }

    fn finish_dump(&mut self, dump: RunningDump, result: DumpResult, routes: &mut KernelRoutes) {
        // The notification of a rule may have been lost too.
        (*routes, self.have_rules_changed) = (result.routes, true);
        self.doubts.unread.merge(result.remaining_doubts.unread);
        self.doubts.unconfirmed.merge(result.remaining_doubts.unconfirmed);
        self.note_expiry(result.earliest_expiry);
        dump.later_changes.into_iter().for_each(|change| self.apply(change, routes, true));
        self.is_outdated &= !self.doubts.is_empty();
        self.dumps_in_a_row = if self.doubts.is_empty() { 0 } else { self.dumps_in_a_row.wrapping_add(1) };
        let (now, duration) = (Instant::now(), dump.started_at.elapsed());
        self.next_dump_at =
            now + duration * PAUSE_MULTIPLE_MAX.min(1 + self.dumps_in_a_row / DUMPS_PER_PAUSE_STEP);
        self.next_expiry_check_at = now + EXPIRY_CHECK_PAUSE.0 + duration * EXPIRY_CHECK_PAUSE.1;
    }

    fn note_expiry(&mut self, at: Option<Instant>) {
        self.earliest_expiry = self.earliest_expiry.into_iter().chain(at).min();
    }

    fn apply(&mut self, change: RouteChange, routes: &mut KernelRoutes, is_replay: bool) {
        match change {
            RouteChange::Rules => self.have_rules_changed = true,
            RouteChange::New(.., Some(lifetime)) => self.note_expiry(Some(Instant::now() + lifetime)),
            _ => {}
        }
        self.running_dump.iter_mut().for_each(|dump| dump.later_changes.push(change.clone()));
        if !change.apply(routes, is_replay) {
            self.request_dump();
        }
    }

    /// Returns true if more notifications may be waiting.
    fn read_notifications(&mut self, routes: &mut KernelRoutes) -> io::Result<bool> {
        for _ in 0..NOTIFICATIONS_PER_STEP {
            match self.notifications.socket_ref().recv(&mut self.buffer, 0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                result => self.apply_received(result.map(drop), routes)?,
            }
        }
        Ok(true)
    }

    /// Applies the notifications that a read with this result has put into the buffer.
    fn apply_received(&mut self, result: io::Result<()>, routes: &mut KernelRoutes) -> io::Result<()> {
        match result {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => {
                (self.doubts.unread, self.is_outdated) = (Gaps::everything(), true);
                self.overruns += 1;
            }
            _ => result?,
        }
        let datagram: Vec<u8> = std::mem::take(&mut self.buffer);
        route_socket::parse_datagram(&datagram, |message| {
            route_socket::parse_change(message)
                .into_iter()
                .for_each(|change| self.apply(change, routes, false));
        })?;
        self.buffer = datagram;
        self.buffer.clear();
        Ok(())
    }
}
