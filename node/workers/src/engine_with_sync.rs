//! The pipeline that a worker runs: an engine and its replication shard.

use super::numbers::EngineNumbers;
use arrayvec::ArrayVec;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Book, Engine, Event, Outbox, Verdict};
use tidegate_dataplane::fragment::Settled;
use tidegate_dataplane::route::PortSet;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::ShardStatus;
use tidegate_xdp::area::PortFrame;
use tidegate_xdp::pipeline::{Exchanged, Pipeline};

/// Replicates one engine's sessions. It runs on the engine's worker thread.
pub trait EngineExchange: Send + 'static {
    /// Detects whether the worker was stalled. Called first in each iteration of the worker loop, before any
    /// session can expire.
    fn watch(&mut self, book: &mut Book, now: Now);
    /// Applies the session records received from peers and sends pending session changes, doing a bounded
    /// amount of work.
    fn run(&mut self, book: &mut Book, now: Now) -> Exchanged;
    /// Returns true if incoming replication records or control messages are waiting to be processed.
    fn has_mail(&self) -> bool;
    /// Returns the replication status.
    fn status(&self, book: &Book) -> ShardStatus;
}

/// An engine and its optional replication.
pub struct EngineWithSync {
    pub engine: Engine,
    /// `None` until the node first becomes a cluster member.
    pub exchange: Option<Box<dyn EngineExchange>>,
}

impl From<Engine> for EngineWithSync {
    fn from(engine: Engine) -> Self {
        EngineWithSync { engine, exchange: None }
    }
}

impl Pipeline for EngineWithSync {
    type Figures = EngineNumbers;

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        self.engine.process(frames, verdicts, now);
    }

    fn begin_pass(&mut self, now: Now) {
        if let Some(exchange) = &mut self.exchange {
            exchange.watch(&mut self.engine.book, now);
            // Apply replicated sessions before processing packets that may belong to them.
            if exchange.has_mail() {
                exchange.run(&mut self.engine.book, now);
                self.engine.go_on(now);
            }
        }
        self.engine.sweep(now);
    }

    fn begin_task(&mut self, now: Now) {
        self.engine.book.follow_lanes(now);
    }

    fn outbox(&mut self) -> &mut Outbox {
        self.engine.forwarder.outbox()
    }

    fn take_events(&mut self, each: &mut dyn FnMut(Event)) {
        self.engine.book.take_events(each);
    }

    fn next_settled(&mut self) -> Option<Settled> {
        self.engine.forwarder.next_settled()
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.engine.book.count_drop(reason);
    }

    fn dropped(&mut self, frame: &PortFrame, reason: DropReason) {
        self.count_drop(reason);
        self.engine.forwarder.tap_drop(&self.engine.book, frame, reason);
    }

    fn outbox_leaves(&mut self) {
        self.engine.forwarder.tap_outbox(&self.engine.book);
    }

    fn neighbour_failed(&mut self, frame: &PortFrame, now: Now) {
        self.engine.forwarder.neighbour_failed(&mut self.engine.book, frame, now);
    }

    fn set_express_ports(&mut self, ports: PortSet) {
        self.engine.book.set_express_ports(ports);
    }

    fn figures(&self) -> EngineNumbers {
        let engine = &self.engine;
        EngineNumbers {
            counters: engine.book.counters().clone(),
            summary: engine.book.summary(),
            fragments: (engine.forwarder.fragments().in_use(), engine.forwarder.fragments().capacity()),
            fragment_counters: *engine.forwarder.fragments().counters(),
            waiting: engine.forwarder.waiting(),
            express: (engine.book.express_sessions(), engine.book.express_traffic().collect()),
            shard: self.exchange.as_ref().map(|exchange| exchange.status(&engine.book)),
        }
    }

    fn exchange(&mut self, now: Now) -> Exchanged {
        match &mut self.exchange {
            Some(exchange) => {
                let exchanged = exchange.run(&mut self.engine.book, now);
                self.engine.go_on(now);
                let again_ms = self.engine.book.reads_again_ms().unwrap_or(u32::MAX);
                Exchanged { again_ms: exchanged.again_ms.min(again_ms), ..exchanged }
            }
            None => Exchanged::NOTHING,
        }
    }

    fn has_mail(&self) -> bool {
        self.exchange.as_ref().is_some_and(|r| r.has_mail())
    }
}
