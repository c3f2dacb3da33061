//! A naive reference model of the fragment cache. It keeps lists of fragments, oldest datagram first, and
//! compares each new fragment with all earlier fragments of its datagram.

use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::fragment::{Datagram, DatagramKey, FragmentNote};

/// A fragment that carries the payload bytes `begin..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelPart {
    pub begin: u32,
    pub end: u32,
    pub more: bool,
    pub next_header: u8,
    pub first: Option<FragmentNote>,
}

impl ModelPart {
    /// Returns true if the fragments overlap. A fragment extends to the next multiple of eight bytes, because
    /// no other fragment can start before that.
    fn overlaps(&self, other: &ModelPart) -> bool {
        let end = |part: &ModelPart| part.end.next_multiple_of(8);
        self.begin < end(other) && other.begin < end(self)
    }

    /// Returns true if the two fragments cannot belong to the same datagram.
    fn contradicts(&self, other: &ModelPart) -> bool {
        self.next_header != other.next_header
            || match (self.more, other.more) {
                (true, true) => false,
                (true, false) => self.end >= other.end,
                (false, true) => other.end >= self.end,
                (false, false) => self.end != other.end,
            }
    }
}

/// The expected verdict for a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FragmentFate {
    Forward(FragmentNote),
    Await { until: u64 },
    Drop(DropReason),
}

/// The expected outcome for a datagram that has queued fragments.
pub type ToldDatagram = (Datagram, Result<FragmentNote, DropReason>);

struct KnownFragments {
    key: DatagramKey,
    since: u64,
    parts: Vec<ModelPart>,
    /// The ports and protocol from the first fragment. Once this is set, all valid fragments are forwarded.
    note: Option<FragmentNote>,
    refused: Option<DropReason>,
    waiting: usize,
    name: Option<Datagram>,
}

pub struct FragmentModel {
    pub capacity: usize,
    pub timeout_ms: u64,
    pub waiting_max: usize,
    /// The tracked datagrams, oldest first.
    known: Vec<KnownFragments>,
}

impl FragmentModel {
    pub fn new(capacity: usize, timeout_ms: u64, waiting_max: usize) -> FragmentModel {
        FragmentModel { capacity, timeout_ms, waiting_max, known: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.known.len()
    }

    pub fn sweep(&mut self, now: u64) {
        let timeout_ms = self.timeout_ms;
        self.known.retain(|k| now - k.since < timeout_ms);
    }

    /// Processes a fragment. Returns its expected verdict, and the outcomes of any queued fragments that it
    /// releases or drops.
    pub fn check(
        &mut self,
        key: DatagramKey,
        part: ModelPart,
        now: u64,
    ) -> (FragmentFate, Vec<ToldDatagram>) {
        let mut told = Vec::new();
        let timeout_ms = self.timeout_ms;
        self.known.retain(|k| k.key != key || now - k.since < timeout_ms);
        if !self.known.iter().any(|k| k.key == key) {
            if self.known.len() == self.capacity {
                let oldest = self.known.remove(0);
                if let Some(name) = oldest.name.filter(|_| oldest.waiting > 0) {
                    told.push((name, Err(DropReason::FragmentEvicted)));
                }
            }
            let parts = Vec::new();
            let (note, refused, waiting, name) = (None, None, 0, None);
            self.known.push(KnownFragments { key, since: now, parts, note, refused, waiting, name });
        }
        let at = self.known.iter().position(|k| k.key == key).unwrap();
        let waiting_max = self.waiting_max;
        let known = &mut self.known[at];
        if let Some(reason) = known.refused {
            return (FragmentFate::Drop(reason), told);
        }
        if let Some(reason) = known.objection(&part) {
            if reason != DropReason::FragmentDuplicate {
                known.refused = Some(reason);
                known.tell(Err(reason), &mut told);
            }
            return (FragmentFate::Drop(reason), told);
        }
        known.parts.push(part);
        if let Some(note) = part.first {
            known.note = Some(note);
            known.tell(Ok(note), &mut told);
        }
        let fate = match known.note {
            Some(note) => FragmentFate::Forward(note),
            None if known.waiting == waiting_max => FragmentFate::Drop(DropReason::FragmentQueueFull),
            None => {
                known.waiting += 1;
                FragmentFate::Await { until: known.since + timeout_ms }
            }
        };
        if known.note.is_some() && known.is_complete() {
            self.known.remove(at);
        }
        (fate, told)
    }

    /// Records the handle that the cache assigned to a datagram, and asserts that it is unique and stable.
    pub fn named(&mut self, key: DatagramKey, name: Datagram) {
        let others: Vec<_> = self.known.iter().filter(|k| k.key != key).filter_map(|k| k.name).collect();
        assert!(!others.contains(&name), "two datagrams have one name");
        let known = self.known.iter_mut().find(|k| k.key == key).unwrap();
        assert_eq!(*known.name.get_or_insert(name), name);
    }
}

impl KnownFragments {
    fn objection(&self, part: &ModelPart) -> Option<DropReason> {
        if self.parts.iter().any(|p| p.contradicts(part)) {
            return Some(DropReason::FragmentInconsistent);
        }
        if self.parts.iter().any(|p| (p.begin, p.end) == (part.begin, part.end)) {
            return Some(DropReason::FragmentDuplicate);
        }
        self.parts.iter().any(|p| p.overlaps(part)).then_some(DropReason::FragmentOverlap)
    }

    fn tell(&mut self, outcome: Result<FragmentNote, DropReason>, told: &mut Vec<ToldDatagram>) {
        if let Some(name) = self.name.filter(|_| self.waiting > 0) {
            told.push((name, outcome));
        }
        self.waiting = 0;
    }

    /// Returns true if the fragments cover the datagram without gaps, from offset 0 to a final fragment.
    fn is_complete(&self) -> bool {
        let mut at = 0;
        while let Some(part) = self.parts.iter().find(|p| p.begin == at) {
            if !part.more {
                return true;
            }
            at = part.end;
        }
        false
    }
}
