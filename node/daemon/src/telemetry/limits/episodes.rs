//! Groups limit hits into episodes: periods during which one address keeps reaching one limit.
//!
//! A flood can come from any number of forged addresses. Each kind of limit therefore tracks only a few
//! addresses individually, and announces only a few per time window to the journal and the metrics. The bounds
//! apply to each kind separately, so that one flood cannot hide another kind of limit.

use super::hit::NamedHit;
use crate::core::journal::event;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_api::EventInfo;
use tidegate_api::{LimitAction, LimitEpisode};
use tidegate_dataplane::engine::{LimitHit, LimitKind};
use tidegate_dataplane::names::ZoneId;
use tidegate_rules::LimitId;

/// An episode ends this long after its last hit.
const EPISODE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses with an episode of their own, for each kind. All others share one episode.
const TRACKED_ADDRESSES_MAX: usize = 5;
/// The event journal names an address at most once in this time, however often it reaches its limit again.
const ANNOUNCEMENT_WINDOW: Duration = Duration::from_secs(600);
/// Maximum number of addresses that the journal names in one window, for each kind. The episode of any other
/// address is recorded later, if it lasts long enough.
const ANNOUNCED_ADDRESSES_MAX: usize = 8;

/// Identifies the address that has reached a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AddressKey {
    counted_prefix: IpNet,
    zone: ZoneId,
    named_limit: Option<LimitId>,
}

#[derive(Clone, Debug)]
pub(crate) struct Episode {
    /// `None` for a full table, and for the episode that the untracked addresses share.
    address: Option<AddressKey>,
    latest_hit: NamedHit,
    latest_hit_at: Instant,
    flows: u64,
    is_announced: bool,
}

/// The episodes of one kind of limit.
#[derive(Default)]
struct EpisodesOfKind {
    episodes: Vec<Episode>,
    recent_announcements: Vec<(Option<AddressKey>, Instant)>,
}

/// The episodes of one node.
#[derive(Default)]
pub(super) struct EpisodeTracker {
    by_kind_and_log_only: BTreeMap<(LimitKind, bool), EpisodesOfKind>,
}

impl EpisodeTracker {
    /// Adds `flows` flows to the hit's episode. Returns the episode if the journal should record it now.
    pub(super) fn record(&mut self, hit: NamedHit, flows: u32, now: Instant) -> Option<&Episode> {
        let of_kind: &mut EpisodesOfKind =
            self.by_kind_and_log_only.entry((hit.hit.kind, hit.hit.is_log_only)).or_default();
        let index: usize = of_kind.add_hit(hit, flows, now);
        of_kind.try_announce(index, now).then_some(&of_kind.episodes[index])
    }

    pub(super) fn current(&self, now: Instant) -> impl Iterator<Item = &Episode> {
        let all = self.by_kind_and_log_only.values().flat_map(|of_kind| &of_kind.episodes);
        all.filter(move |episode| episode.is_current(now))
    }
}

impl EpisodesOfKind {
    /// Starts or continues the hit's episode, and returns the episode's index.
    fn add_hit(&mut self, hit: NamedHit, flows: u32, now: Instant) -> usize {
        self.episodes.retain(|episode| episode.is_current(now));
        let key: AddressKey = AddressKey {
            counted_prefix: hit.hit.counted_prefix(),
            zone: hit.hit.from_zone,
            named_limit: hit.hit.named_limit,
        };
        let other_addresses: usize =
            self.episodes.iter().filter(|episode| episode.address.is_some_and(|other| other != key)).count();
        let address: Option<AddressKey> =
            (!hit.is_full_table() && other_addresses < TRACKED_ADDRESSES_MAX).then_some(key);
        match self.episodes.iter().position(|episode| episode.address == address) {
            Some(index) => {
                let episode: &mut Episode = &mut self.episodes[index];
                episode.flows += u64::from(flows);
                (episode.latest_hit, episode.latest_hit_at) = (hit, now);
                index
            }
            None => {
                self.episodes.push(Episode {
                    address,
                    latest_hit: hit,
                    latest_hit_at: now,
                    flows: flows.into(),
                    is_announced: false,
                });
                self.episodes.len() - 1
            }
        }
    }

    /// Marks the episode as announced if the bounds allow that. Returns true if it needs a journal event.
    fn try_announce(&mut self, index: usize, now: Instant) -> bool {
        let episode: &mut Episode = &mut self.episodes[index];
        if episode.is_announced {
            return false;
        }
        let recent: &mut Vec<(Option<AddressKey>, Instant)> = &mut self.recent_announcements;
        recent.retain(|(_, announced_at)| now.saturating_duration_since(*announced_at) < ANNOUNCEMENT_WINDOW);
        let is_repeat: bool = recent.iter().any(|(address, _)| *address == episode.address);
        let announced_addresses: usize = recent.iter().filter(|(address, _)| address.is_some()).count();
        let needs_event: bool =
            !is_repeat && (episode.address.is_none() || announced_addresses < ANNOUNCED_ADDRESSES_MAX);
        if needs_event {
            recent.push((episode.address, now));
        }
        episode.is_announced = is_repeat || needs_event;
        needs_event
    }
}

impl Episode {
    fn is_current(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.latest_hit_at) < EPISODE_IDLE_TIMEOUT
    }

    /// Returns true if the journal has named the episode's address recently. Only then may a metric have the
    /// address as a label, which bounds the number of series that Prometheus has to store.
    pub(crate) fn is_announced(&self) -> bool {
        self.is_announced
    }

    pub(crate) fn to_api(&self) -> LimitEpisode {
        let own_hit: Option<&NamedHit> = self.address.map(|_| &self.latest_hit);
        let (count, threshold): (Option<u32>, Option<u32>) =
            own_hit.and_then(NamedHit::count_and_threshold).unzip();
        LimitEpisode {
            kind: self.latest_hit.kind_name().to_owned(),
            action: self.latest_hit.action(),
            address: own_hit.map(NamedHit::counted_address),
            zone: own_hit.map(|hit| hit.zone_name.to_string()),
            limit_name: own_hit.and_then(|hit| hit.limit_name.as_deref()).map(str::to_owned),
            count,
            threshold,
            flows: self.flows,
            message: self.status_message(),
        }
    }

    pub(super) fn start_event(&self) -> EventInfo {
        event::limit_reached(self.latest_hit.action(), self.summary(), &self.describe_latest_hit())
    }

    fn status_message(&self) -> String {
        let (summary, cause): (String, String) = (self.summary(), self.describe_latest_hit());
        format!("{summary} ({} so far): {cause}; {}", self.flows, self.latest_hit.next_step())
    }

    /// Says what happens to whose flows.
    fn summary(&self) -> String {
        let hit: &NamedHit = &self.latest_hit;
        let direction: &str = if hit.hit.kind.is_per_destination() { "to" } else { "from" };
        let hosts: String = match self.address {
            Some(_) => format!(" {direction} {}", hit.counted_address()),
            None if hit.is_full_table() => String::new(),
            None => format!(" {direction} further addresses"),
        };
        match hit.action() {
            LimitAction::Challenged => format!("challenging SYNs{hosts}"),
            LimitAction::Logged => format!("new flows{hosts} exceed a log-only limit"),
            _ => format!("refusing new flows{hosts}"),
        }
    }

    fn describe_latest_hit(&self) -> String {
        let LimitHit { tuple, .. }: LimitHit = self.latest_hit.hit;
        let description: String = self.latest_hit.describe();
        match self.address {
            Some(_) => description,
            None if self.latest_hit.is_full_table() => {
                format!("{description}; the latest refused flow came from {}", tuple.src)
            }
            None => format!("for example, {description}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{limit_hit, policy_with_named_limit};
    use tidegate_rules::Policy;

    struct Fixture {
        tracker: EpisodeTracker,
        policy: Policy,
        start: Instant,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture {
                tracker: EpisodeTracker::default(),
                policy: policy_with_named_limit(),
                start: Instant::now(),
            }
        }

        /// Records three flows. Returns true if that causes a journal event.
        fn record(&mut self, hit: LimitHit, at_ms: u64) -> bool {
            let now = self.start + Duration::from_millis(at_ms);
            self.tracker.record(NamedHit::new(hit, &self.policy), 3, now).is_some()
        }

        fn episodes(&self, at_ms: u64) -> Vec<LimitEpisode> {
            self.tracker.current(self.start + Duration::from_millis(at_ms)).map(Episode::to_api).collect()
        }
    }

    fn source_share_hit(host: u64) -> LimitHit {
        limit_hit(LimitKind::SourceShare, &format!("10.0.{}.{}", host / 256, host % 256))
    }

    #[test]
    fn episode_ends_ten_seconds_after_last_hit() {
        let mut fixture = Fixture::new();
        assert!(fixture.record(source_share_hit(7), 0));
        assert!(!fixture.record(LimitHit { count: 250, ..source_share_hit(7) }, 9_000));
        let [episode] = &fixture.episodes(18_999)[..] else { panic!("not one episode") };
        assert_eq!(
            (episode.address.as_deref(), episode.zone.as_deref(), episode.count, episode.flows),
            (Some("10.0.0.7"), Some("outside"), Some(250), 6)
        );
        assert!(fixture.episodes(19_000).is_empty());
    }

    #[test]
    fn recurring_episode_is_journaled_once_per_window() {
        let mut fixture = Fixture::new();
        let journaled: Vec<u64> = (0..=600_u64)
            .step_by(30)
            .filter(|at_s| fixture.record(source_share_hit(7), at_s * 1_000))
            .collect();
        assert_eq!(journaled, [0, 600]);
        fixture.record(source_share_hit(7), 630_000);
        let episode = fixture.tracker.current(fixture.start + Duration::from_secs(630)).next().unwrap();
        assert!(episode.is_announced() && episode.flows == 3, "{episode:?}");
    }

    #[test]
    fn flood_from_many_sources_is_bounded() {
        // Each of 5,000 sources is refused once, over 500 s. Fails if they all get an episode or a journal
        // event, or if they hide another kind of limit.
        let mut fixture = Fixture::new();
        let events =
            (0..5_000_u64).filter(|host| fixture.record(source_share_hit(*host), host * 100)).count();
        assert_eq!(events, ANNOUNCED_ADDRESSES_MAX + 1);
        let episodes = fixture.episodes(499_900);
        assert_eq!(episodes.len(), TRACKED_ADDRESSES_MAX + 1);
        let shared = episodes.iter().find(|episode| episode.address.is_none()).unwrap();
        assert!(shared.flows > 10_000 && shared.message.contains("from further addresses"), "{shared:?}");
        assert!(fixture.record(limit_hit(LimitKind::NatPortShare, "10.0.0.7"), 499_900));
        assert!(fixture.record(LimitHit { is_log_only: true, ..source_share_hit(7) }, 499_900));
    }

    #[test]
    fn lasting_episode_is_announced_when_window_allows() {
        // Fails if a source that starts after a flood is never named in the journal and the metrics.
        let mut fixture = Fixture::new();
        for host in 0..ANNOUNCED_ADDRESSES_MAX as u64 {
            assert!(fixture.record(source_share_hit(host), host * 10_000));
        }
        let journaled: Vec<u64> =
            (100..700_u64).filter(|at_s| fixture.record(source_share_hit(99), at_s * 1_000)).collect();
        assert_eq!(journaled, [600]);
    }

    #[test]
    fn full_table_is_one_episode_for_all_sources() {
        let mut fixture = Fixture::new();
        assert!(fixture.record(limit_hit(LimitKind::TableFull, "10.0.0.7"), 0));
        assert!(!fixture.record(limit_hit(LimitKind::TableFull, "10.0.0.8"), 1));
        let [episode] = &fixture.episodes(1)[..] else { panic!("not one episode") };
        assert_eq!((episode.address.as_deref(), episode.count), (None, None));
        assert!(episode.message.starts_with("refusing new flows (6 so far): the session table is full"));
        assert!(episode.message.contains("came from 10.0.0.8"), "{episode:?}");
    }
}
