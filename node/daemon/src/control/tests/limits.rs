//! Tests how a node reports the limits that new flows reach, and how it supplies the SYN cookie secret.

use super::ControlFixture;
use crate::fake::{self, limit_hit};
use std::time::Duration;
use tidegate_api::{EventKind, LimitAction, LocalEventQuery, Status, request};
use tidegate_dataplane::engine::{EngineEvent, LimitHit, LimitKind, SynCookieSecret};

fn report(fixture: &ControlFixture, hit: LimitHit) {
    fixture.node.worker_event_handler.handle_event(EngineEvent::LimitReached { hit, flows: 3 });
}

async fn status(fixture: &ControlFixture) -> Status {
    fixture.client.get(request::Status).await.unwrap()
}

/// Returns the type and text of each event about a limit.
fn limit_events(fixture: &ControlFixture) -> Vec<String> {
    fixture.node.core.journal.flush();
    let events = fixture.node.local_events(&LocalEventQuery::default()).events.into_iter();
    events
        .filter(|it| it.kind == EventKind::Limit)
        .map(|it| format!("{}: {}", it.event_type, it.text))
        .collect()
}

async fn episode_series(fixture: &ControlFixture) -> Vec<String> {
    let text = fixture.client.get_text("/metrics").await.unwrap();
    text.lines().filter(|line| line.starts_with("tidegate_limit_episode_flows{")).map(str::to_owned).collect()
}

#[tokio::test]
async fn refused_source_is_named_in_status_events_and_metrics() {
    let fixture = ControlFixture::new("limit-refused", 1, 1_000, 0, &[]).await;
    report(&fixture, limit_hit(LimitKind::SourceShare, "10.0.0.7"));
    report(&fixture, limit_hit(LimitKind::SourceShare, "10.0.0.7"));
    let status = status(&fixture).await;
    let [episode] = &status.limit_episodes[..] else { panic!("{status:?}") };
    assert_eq!(
        episode.message,
        "refusing new flows from 10.0.0.7 (6 so far): the session table is filling up, and 10.0.0.7 in zone \
         outside has 201 sessions, while its fair share is 200 (`limits.fair_share`); if the traffic is \
         unwanted, run `tidegate block 10.0.0.7 --for 10m`; otherwise raise `table.capacity`"
    );
    assert!(status.degraded_reasons.contains(&episode.message), "{status:?}");
    assert_eq!(limit_events(&fixture), ["refused: refusing new flows from 10.0.0.7"]);
    let [series] = &episode_series(&fixture).await[..] else { panic!("not one series") };
    for part in ["address=\"10.0.0.7\"", "kind=\"source_share\"", "action=\"refused\"", "} 6"] {
        assert!(series.contains(part), "{series}");
    }
    // Fails if a flood makes the node unready, which would move the flood to the standby.
    assert!(!fixture.node.readiness_probe().problems.contains(&episode.message));
}

#[tokio::test]
async fn logged_and_challenged_flows_are_only_notes() {
    let fixture = ControlFixture::new("limit-notes", 1, 1_000, 0, &[]).await;
    report(&fixture, LimitHit { is_log_only: true, ..limit_hit(LimitKind::SessionsPerSource, "10.0.0.7") });
    report(&fixture, limit_hit(LimitKind::SynFlood, "10.0.0.8"));
    let status = status(&fixture).await;
    let actions: Vec<_> = status.limit_episodes.iter().map(|episode| episode.action.clone()).collect();
    assert_eq!(actions, [LimitAction::Logged, LimitAction::Challenged]);
    for message in status.limit_episodes.iter().map(|episode| &episode.message) {
        assert!(status.notes.contains(message) && !status.degraded_reasons.contains(message), "{status:?}");
    }
    assert_eq!(
        limit_events(&fixture),
        [
            "logged: new flows from 10.0.0.7 exceed a log-only limit",
            "challenged: challenging SYNs to 10.1.0.2"
        ]
    );
}

#[tokio::test]
async fn many_sources_share_one_series() {
    let fixture = ControlFixture::new("limit-flood", 1, 1_000, 0, &[]).await;
    (1..=200).for_each(|host| report(&fixture, limit_hit(LimitKind::SourceShare, &format!("10.0.0.{host}"))));
    let series = episode_series(&fixture).await;
    assert_eq!((series.len(), limit_events(&fixture).len()), (6, 6), "{series:?}");
    assert!(series.iter().any(|it| it.contains("address=\"\"") && it.ends_with("} 585")), "{series:?}");
}

#[tokio::test]
async fn every_worker_uses_the_delivered_cookie_secret() {
    // Fails if a worker keeps its initial secret, so that no other node could validate its cookies.
    let fixture = ControlFixture::new("limit-cookie", 2, 1_000, 0, &[]).await;
    let core = &fixture.node.core;
    let serial = core.update_delivery.set_policy(Some(fake::policy_with_named_limit().into()));
    core.update_delivery.wait_for_worker_policy_acks(serial).await;
    let secret = SynCookieSecret { key: [7, 8], time_slot: 9 };
    let set_directly = async |secret: SynCookieSecret| {
        core.workers.run_on_all(move |engine, _| engine.forwarder.set_syn_cookie_secret(secret)).await
    };
    set_directly(secret).await;
    let expected = fake::challenge_cookies_by_worker(&fixture.node).await;
    assert!(expected.iter().all(|cookies| !cookies.is_empty()), "{expected:?}");
    set_directly(SynCookieSecret { key: [1, 1], ..secret }).await;
    assert_ne!(fake::challenge_cookies_by_worker(&fixture.node).await, expected);
    core.update_delivery.set_syn_cookie_secret(secret);
    let delivered = async {
        while fake::challenge_cookies_by_worker(&fixture.node).await != expected {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), delivered).await.unwrap();
}
