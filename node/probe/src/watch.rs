//! Summarises recent flow events in a few lines, however many flows there are.

use super::book::ProbeBook;
use super::flow::{FlowBook, FlowState};
use std::time::Duration;

/// The flow states at the last poll, used to detect changes.
#[derive(Debug, Default)]
pub struct BookWatch {
    last: Duration,
    seen: Vec<SeenFlow>,
}

#[derive(Clone, Copy, Debug)]
struct SeenFlow {
    state: FlowState,
    resets: u64,
    corrupted_bytes: u64,
}

/// The flows affected by one kind of event.
#[derive(Default)]
struct FlowGroup<'a> {
    count: usize,
    first: Option<&'a FlowBook>,
    /// The shortest and longest gap between replies among these flows.
    gaps: Option<(Duration, Duration)>,
}

impl<'a> FlowGroup<'a> {
    fn add(&mut self, flow: &'a FlowBook) {
        self.count += 1;
        self.first.get_or_insert(flow);
    }

    fn add_gap(&mut self, flow: &'a FlowBook, gap: Duration) {
        self.add(flow);
        let (shortest, longest) = self.gaps.get_or_insert((gap, gap));
        (*shortest, *longest) = (gap.min(*shortest), gap.max(*longest));
    }

    /// Returns the first flow's name and the number of others.
    fn names(&self) -> String {
        let name = self.first.map_or("", FlowBook::name);
        match self.count.saturating_sub(1) {
            0 => name.to_owned(),
            more => format!("{name} and {more} more"),
        }
    }

    /// Formats a line by calling `line` with the first flow, or returns `None` if the group is empty.
    fn tell(&self, line: impl FnOnce(&'a FlowBook) -> String) -> Option<String> {
        self.first.map(line)
    }
}

impl BookWatch {
    /// Returns one line for each kind of event since the last call.
    pub(crate) fn look(&mut self, book: &ProbeBook, now: Duration) -> Vec<String> {
        let last = std::mem::replace(&mut self.last, now);
        let [mut silent, mut broken, mut back, mut wrong] = [(); 4].map(|()| FlowGroup::default());
        for (number, flow) in book.flows().iter().enumerate() {
            let is = SeenFlow {
                state: flow.state(now),
                resets: flow.resets(),
                corrupted_bytes: flow.corrupted_bytes(),
            };
            let new = SeenFlow { state: FlowState::Running, resets: 0, corrupted_bytes: 0 };
            let was = self.seen.get(number).copied().unwrap_or(new);
            if let Some(gap) = flow.silence_since(last) {
                back.add_gap(flow, gap);
            }
            let breaks = is.state == FlowState::Broken && was.state != FlowState::Broken;
            if is.resets > was.resets || breaks {
                broken.add(flow);
            } else if is.state == FlowState::Silent && was.state != FlowState::Silent {
                silent.add_gap(flow, flow.gap(now));
            }
            if is.corrupted_bytes > was.corrupted_bytes {
                wrong.add(flow);
            }
            match self.seen.get_mut(number) {
                Some(seen) => *seen = is,
                None => self.seen.push(is),
            }
        }
        let lines = [
            back.tell(|_| {
                format!("recovered after {}: {}{}", spans(&back), back.names(), own(book, &back, now))
            }),
            broken.tell(|first| {
                format!("connection failed: {}: {}", broken.names(), first.problem().unwrap_or("unknown"))
            }),
            wrong.tell(|_| format!("corrupted data: {}", wrong.names())),
            silent.tell(|_| format!("no replies: {}{}", silent.names(), own(book, &silent, now))),
        ];
        lines.into_iter().flatten().collect()
    }
}

/// Formats the range of the group's gaps.
fn spans(group: &FlowGroup<'_>) -> String {
    let (shortest, longest) = group.gaps.unwrap_or_default();
    match (span(shortest), span(longest)) {
        (shortest, longest) if shortest == longest => longest,
        (shortest, longest) => format!("{shortest} to {longest}"),
    }
}

fn span(duration: Duration) -> String {
    match duration.as_millis() {
        ms @ 0..1_000 => format!("{ms} ms"),
        _ => format!("{:.1} s", duration.as_secs_f64()),
    }
}

/// Returns a remark if this process stalled for at least half of the group's longest gap between replies,
/// which then says nothing about the network. Otherwise returns an empty string.
fn own(book: &ProbeBook, group: &FlowGroup<'_>, now: Duration) -> String {
    let (_, longest) = group.gaps.unwrap_or_default();
    let paused = book.paused_max(now.saturating_sub(longest));
    match paused * 2 >= longest {
        true => format!(" (this host itself stalled for {})", span(paused)),
        false => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow::Protocol;
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Fails if a gap, failure or recovery is not reported, is reported twice, or is reported once per flow.
    #[test]
    fn each_thing_is_told_once_for_all_flows() {
        let mut book = ProbeBook::new("fw:7600".to_owned(), at(20), &[]);
        for name in ["a", "b", "c"] {
            let number = book.open(FlowBook::new(name.to_owned(), Protocol::Tcp, at(250), at(0)));
            book.flow(number).connect();
        }
        let mut watch = BookWatch::default();
        assert_eq!(watch.look(&book, at(100)), [""; 0]);
        assert_eq!(watch.look(&book, at(300)), ["no replies: a and 2 more"]);
        assert_eq!(watch.look(&book, at(400)), [""; 0]);
        book.flow(0).hear(at(450));
        book.flow(1).hear(at(480));
        book.flow(2).reset("reset by peer".to_owned());
        assert_eq!(
            watch.look(&book, at(500)),
            ["recovered after 450 ms to 480 ms: a and 1 more", "connection failed: c: reset by peer"]
        );
        book.flow(0).hear(at(600));
        book.flow(0).take_chunk(2);
        assert_eq!(watch.look(&book, at(600)), ["corrupted data: a"]);
        // One flow stays broken and is not reported again. A new flow never connects.
        book.flow(2).fail("refused".to_owned());
        let number = book.open(FlowBook::new("d".to_owned(), Protocol::Tcp, at(250), at(600)));
        book.flow(number).fail("refused".to_owned());
        assert_eq!(watch.look(&book, at(601)), ["connection failed: d: refused"]);
        // A gap above the silence threshold that starts and ends between two polls.
        book.flow(0).hear(at(860));
        book.flow(1).hear(at(860));
        assert_eq!(watch.look(&book, at(870)), ["recovered after 260 ms to 380 ms: a and 1 more"]);
        book.pause(at(2_000), at(1_100));
        book.flow(0).hear(at(2_060));
        let told = watch.look(&book, at(2_060));
        assert_eq!(told[0], "recovered after 1.2 s: a (this host itself stalled for 1.1 s)");
    }
}
