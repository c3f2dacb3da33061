//! Keeps the stored routes current. Notifications are applied as they arrive. A dump runs on another thread, so that
//! nothing waits for it, and the notifications that arrive meanwhile are applied to its result again.

use super::connections::sleep_until;
use super::route_changes::RouteChange;
use super::route_socket::{self, DATAGRAM_BYTES_MAX};
use super::route_store::KernelRoutes;
use futures::future::OptionFuture;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use rustix::io::Errno;
use std::io;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Other work gets a turn after this many notifications.
const NOTIFICATIONS_PER_STEP: usize = 512;
/// Further notifications stay in the socket until the dump has finished.
const CHANGES_PER_DUMP_MAX: usize = 32_768;

struct RunningDump {
    result: JoinHandle<io::Result<KernelRoutes>>,
    started_at: Instant,
    later_changes: Vec<RouteChange>,
}

pub(super) struct RouteTracker {
    notifications: TokioSocket,
    buffer: Vec<u8>,
    needs_dump: bool,
    running_dump: Option<RunningDump>,
    /// Dumps take at most half of the time.
    next_dump_at: Instant,
    has_backlog: bool,
    /// Overflows of the socket that the mirror has not counted yet.
    pub(super) overruns: u64,
    pub(super) have_rules_changed: bool,
}

impl RouteTracker {
    /// Subscribes to notifications, and replaces `routes` with the first dump.
    pub(super) async fn start(routes: &mut KernelRoutes) -> io::Result<RouteTracker> {
        let mut tracker = RouteTracker {
            notifications: route_socket::subscribe()?,
            buffer: Vec::with_capacity(DATAGRAM_BYTES_MAX),
            needs_dump: false,
            running_dump: None,
            next_dump_at: Instant::now(),
            has_backlog: false,
            overruns: 0,
            have_rules_changed: false,
        };
        tracker.start_dump(routes);
        while tracker.running_dump.is_some() {
            tracker.advance(routes).await?;
        }
        Ok(tracker)
    }

    /// Call this when the kernel may have changed routes without a notification.
    pub(super) fn request_dump(&mut self) {
        self.needs_dump = true;
    }

    pub(super) fn is_behind(&self) -> bool {
        self.needs_dump || self.running_dump.is_some() || self.has_backlog
    }

    /// Waits for work, and does a bounded amount of it. Nothing is lost if the future is dropped.
    pub(super) async fn advance(&mut self, routes: &mut KernelRoutes) -> io::Result<()> {
        let may_read: bool =
            self.running_dump.as_ref().is_none_or(|dump| dump.later_changes.len() < CHANGES_PER_DUMP_MAX);
        let dump_at: Option<Instant> =
            (self.needs_dump && self.running_dump.is_none()).then_some(self.next_dump_at);
        let dumped: Option<KernelRoutes> = tokio::select! {
            Some(result) = OptionFuture::from(self.running_dump.as_mut().map(|dump| &mut dump.result)) => Some(result??),
            result = self.notifications.recv(&mut self.buffer), if may_read => self.apply_received(result, routes).map(|()| None)?,
            () = tokio::task::yield_now(), if may_read && self.has_backlog => None,
            () = sleep_until(dump_at) => None,
        };
        if let Some(dumped) = dumped
            && let Some(dump) = self.running_dump.take()
        {
            // The notification of a rule may have been lost too.
            (*routes, self.have_rules_changed) = (dumped, true);
            dump.later_changes.into_iter().for_each(|change| self.needs_dump |= !change.apply(routes));
            self.next_dump_at = Instant::now() + dump.started_at.elapsed();
        }
        self.has_backlog = self.read_notifications(routes)?;
        // A notification from before the dump could bring back a route that the kernel has silently removed since.
        if !self.has_backlog && dump_at.is_some_and(|at| at <= Instant::now()) {
            self.start_dump(routes);
        }
        Ok(())
    }

    fn start_dump(&mut self, routes: &KernelRoutes) {
        let current: KernelRoutes = routes.clone();
        let result =
            tokio::task::spawn_blocking(|| route_socket::dump(None).map(|dumped| current.updated_to(dumped)));
        self.running_dump =
            Some(RunningDump { result, started_at: Instant::now(), later_changes: Vec::new() });
        self.needs_dump = false;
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
                (self.needs_dump, self.overruns) = (true, self.overruns + 1)
            }
            _ => result?,
        }
        route_socket::parse_datagram(&self.buffer, |change| {
            self.have_rules_changed |= matches!(change, RouteChange::Rules);
            self.running_dump.iter_mut().for_each(|dump| dump.later_changes.push(change.clone()));
            self.needs_dump |= !change.apply(routes);
        })?;
        self.buffer.clear();
        Ok(())
    }
}
