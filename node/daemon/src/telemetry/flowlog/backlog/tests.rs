//! Tests the order, the pace and the limits of the backlog, in simulated time.

use super::super::rate_limit::RecordPriority::{Closing, Denial, Normal, RepeatedDenial};
use super::super::tests::{denial, session_event};
use super::*;
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_dataplane::names::RuleId;
use tidegate_dataplane::session::EndReason;
use tidegate_rules::used_ids::UsedIds;

/// Returns the backlog of syslog servers with the default rate.
fn backlog(servers: usize) -> Backlog {
    Backlog::new(&vec![(Subscription::Syslog, 1_000); servers], super::super::logs::BACKLOG_BYTES_MAX)
}

fn push(backlog: &mut Backlog, priority: RecordPriority, count: usize, ms: u64) {
    let event = match priority {
        Normal => EngineEvent::Session(session_event(1, SessionEventKind::Created)),
        Closing => EngineEvent::Session(session_event(1, SessionEventKind::Ended(EndReason::Aged))),
        RepeatedDenial | Denial => denial(priority == RepeatedDenial),
    };
    (0..count).for_each(|_| backlog.push(&RecordContent::Event(event), Now(ms)));
}

/// The number of records that the first server received, and their longest wait, by priority.
#[derive(Default, Debug)]
struct Received {
    counts: [usize; 4],
    waits_ms: [u64; 4],
}

/// Runs the first server's sender for some seconds. `load` gives the new records per 100 ms.
fn run(backlog: &mut Backlog, seconds: std::ops::Range<u64>, load: &[(RecordPriority, usize)]) -> Received {
    let mut received = Received::default();
    for ms in (seconds.start * 1_000..seconds.end * 1_000).step_by(10) {
        if ms % 100 == 0 {
            load.iter().for_each(|(priority, count)| push(backlog, *priority, *count, ms));
        }
        loop {
            match backlog.pop(0, Now(ms)) {
                NextRecord::Record(
                    QueuedRecord { content: RecordContent::Event(event), queued_at, .. },
                    _,
                ) => {
                    let lane = RecordPriority::of_event(&event) as usize;
                    received.counts[lane] += 1;
                    received.waits_ms[lane] = received.waits_ms[lane].max(ms - queued_at.0);
                }
                NextRecord::Paced | NextRecord::Idle => break,
                _ => {}
            }
        }
    }
    received
}

#[test]
fn burst_of_closings_is_paced_and_delays_nothing_else() {
    let mut backlog = backlog(1);
    push(&mut backlog, Closing, 50_000, 0);
    let first = run(&mut backlog, 0..10, &[(Normal, 20), (Denial, 30), (RepeatedDenial, 1)]);
    assert!((9_950..=10_050).contains(&first.counts.iter().sum::<usize>()), "{first:?}");
    assert!(
        [Normal, Denial, RepeatedDenial].iter().all(|it| first.waits_ms[*it as usize] <= 100),
        "{first:?}"
    );
    let rest = run(&mut backlog, 10..60, &[]);
    assert_eq!(first.counts[Closing as usize] + rest.counts[Closing as usize], 50_000);
    assert_eq!((backlog.queues[0].discarded_records(), backlog.used_bytes), (0, 0));
}

/// Fails if a scan hides a stream, makes any record late, or raises the note.
#[test]
fn scan_costs_only_its_own_records() {
    let mut backlog = backlog(1);
    let received =
        run(&mut backlog, 0..60, &[(Denial, 1_000), (RepeatedDenial, 2), (Normal, 30), (Closing, 30)]);
    assert_eq!(received.counts[..3], [18_000, 18_000, 1_200]);
    assert!(
        received.waits_ms[..3].iter().all(|ms| *ms <= 100) && received.waits_ms[3] < 3_000,
        "{received:?}"
    );
    assert!(!backlog.queues[0].has_lost_session_records(Now(60_000)));
}

/// The sessions need all of the rate. Fails if the turns of a flood make their records overflow.
#[test]
fn flood_loses_its_turns_before_closings_overflow() {
    let mut backlog = backlog(1);
    push(&mut backlog, Closing, 75_000, 0);
    let received = run(&mut backlog, 0..100, &[(Denial, 100), (RepeatedDenial, 100), (Closing, 100)]);
    assert!(!backlog.queues[0].has_lost_session_records(Now(100_000)), "{received:?}");
}

#[test]
fn denials_outlast_an_outage_but_not_an_overload() {
    let mut backlog = backlog(1);
    push(&mut backlog, Denial, 500, 0);
    assert_eq!(run(&mut backlog, 60..61, &[]).counts[Denial as usize], 500);
    push(&mut backlog, Normal, 30_000, 61_000);
    push(&mut backlog, Denial, 500, 61_000);
    assert_eq!(run(&mut backlog, 61..100, &[]).counts, [30_000, 0, 0, 500]);
    push(&mut backlog, Normal, 5_000, 100_000);
    push(&mut backlog, Denial, 500, 100_000);
    assert_eq!(run(&mut backlog, 100..230, &[(Normal, 100)]).counts[Denial as usize], 0);
    assert_eq!(backlog.queues[0].discarded_records(), 500);
}

/// Fails if denials within the rate are discarded while a backlog of starts or ends is sent.
#[test]
fn denials_within_the_rate_wait_for_a_backlog() {
    for (earlier, denials_per_100_ms) in [(Normal, 10), (Closing, 70)] {
        let mut backlog = backlog(1);
        push(&mut backlog, earlier, 10_000, 0);
        run(&mut backlog, 0..60, &[(Normal, 20), (Denial, denials_per_100_ms)]);
        assert_eq!(backlog.queues[0].discarded_records(), 0, "{earlier:?}");
    }
}

#[test]
fn closings_yield_first_and_raise_a_note_that_passes() {
    let mut backlog = backlog(1);
    push(&mut backlog, Normal, 10_000, 0);
    push(&mut backlog, Closing, 100_000, 0);
    push(&mut backlog, Normal, 10_000, 0);
    push(&mut backlog, Denial, 10, 0);
    assert!(backlog.used_bytes <= backlog.limit_bytes);
    let queue = &backlog.queues[0];
    assert_eq!([0, 599_000, 600_000].map(|ms| queue.has_lost_session_records(Now(ms))), [true, true, false]);
    let discarded = queue.discarded_records() as usize;
    assert!(matches!(backlog.pop(0, Now(0)), NextRecord::LeftOut(count) if count as usize == discarded));
    backlog.raise_rates(100_000);
    assert_eq!(run(&mut backlog, 0..2, &[]).counts, [20_000, 100_000 - discarded, 0, 10]);
}

/// Fails if each server needs its own copy, or if a dead one keeps the memory.
#[test]
fn dead_servers_take_no_room_from_a_healthy_one() {
    let mut backlog = backlog(4);
    run(&mut backlog, 0..100, &[(Normal, 90)]);
    push(&mut backlog, Closing, 50_000, 100_000);
    let lost: Vec<_> = backlog.queues.iter().map(|it| it.has_lost_session_records(Now(100_000))).collect();
    assert_eq!(lost, [false, true, true, true]);
    assert_eq!(run(&mut backlog, 100..151, &[]).counts[Closing as usize], 50_000);
}

/// Fails if a waiting record gets the name of a later rule that reuses its ID.
#[test]
fn record_keeps_its_names_when_ids_are_freed() {
    let (mut backlog, mut names) = (backlog(1), NameRegistry::default());
    names.intern_rule("old").unwrap();
    backlog.set_names(Arc::new(names.clone()));
    push(&mut backlog, Closing, 1, 0);
    // This registry is one generation further, and has another rule at the same ID.
    let mut later = NameRegistry::default();
    later.free_unused_ids(&names, &UsedIds::default());
    later.intern_rule("new").unwrap();
    backlog.set_names(Arc::new(later));
    push(&mut backlog, Closing, 1, 0);
    for expected in ["old", "new"] {
        let NextRecord::Record(record, _) = backlog.pop(0, Now(1_000)) else { panic!("no record") };
        assert_eq!(record.names.load().rule_name(RuleId(0)), expected);
    }
}
