//! An engine, and beside it what tells other nodes of its sessions: what a worker runs.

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

/// Talks to other nodes for one engine, in its worker.
pub trait EngineExchange: Send + 'static {
    /// Called first in each pass, before anything ages: notices a pause of the worker.
    fn watch(&mut self, book: &mut Book, now: Now);
    /// Takes in what has come, and gives out what there is to tell. Bounded.
    fn run(&mut self, book: &mut Book, now: Now) -> Exchanged;
    /// Whether something has come since.
    fn has_mail(&self) -> bool;
    /// What there is to show.
    fn status(&self, book: &Book) -> ShardStatus;
}

/// Both. The exchange comes with the first membership.
pub struct EngineWithSync {
    /// The engine.
    pub engine: Engine,
    /// What speaks to other nodes for it.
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
            // Sessions that have come are here before packets that may be theirs.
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
