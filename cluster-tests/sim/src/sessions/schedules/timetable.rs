//! The times at which the simulated policies permit connections, and the text of those policies. Times are milliseconds
//! since the start of the run.

use crate::sessions::uplinks::SOURCE_NAT_ADDRESSES;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use tidegate_test_support::SeededRng;

/// The start of the run: noon UTC on 1 March 2027.
pub(super) const START_UNIX_MS: i64 = 1_803_902_400_000;
/// No edge comes later than this, in seconds.
pub(super) const LAST_EDGE_S: i64 = 45;
/// The windows begin and end this far from the run, so that a clock that is hours off closes them.
const OUTER_EDGE_S: i64 = 3_600;
/// The server that the policy exempts from source NAT.
pub(super) const PROBE_SERVER: [u8; 4] = [10, 2, 0, 3];

/// A server port with a timed rule of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Service {
    /// A permit with `expires`.
    Expiring,
    /// FTP, under a permit with a schedule.
    Ftp,
    /// A denial with a schedule, above a permit.
    Blocked,
    /// A permit with a schedule and `keep_sessions`.
    Kept,
}

impl Service {
    pub(super) const ALL: [Service; 4] = [Service::Expiring, Service::Ftp, Service::Blocked, Service::Kept];

    pub(super) fn port(self) -> u16 {
        if self == Service::Ftp { 21 } else { 7_000 + self as u16 }
    }

    /// Returns the port of the UDP flows that last. The probes use `port`.
    pub(super) fn udp_port(self) -> u16 {
        self.port() + 100
    }
}

/// For each service, the seconds at which it changes between permitted and denied. It begins as permitted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Timetable([Vec<i64>; 4]);

impl Timetable {
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        let mut timetable = Timetable::default();
        Service::ALL.into_iter().for_each(|service| timetable.move_edges(service, 8_000, rng));
        timetable
    }

    /// Replaces the edges that follow `now`. An expired rule is renewed.
    pub(super) fn move_edges(&mut self, service: Service, now: i64, rng: &mut SeededRng) {
        let edges: &mut Vec<i64> = &mut self.0[service as usize];
        let is_cancelled: bool = !edges.is_empty() && rng.chance_per_mille(200);
        let mut next: i64 = if is_cancelled { OUTER_EDGE_S } else { now / 1_000 + rng.range(1, 20) as i64 };
        if service == Service::Expiring {
            *edges = vec![if next > LAST_EDGE_S { OUTER_EDGE_S } else { next }];
            return;
        }
        edges.retain(|edge| edge * 1_000 <= now);
        while next <= LAST_EDGE_S {
            edges.push(next);
            next += rng.range(3, if edges.len() % 2 == 1 { 10 } else { 25 }) as i64;
        }
    }

    pub(super) fn edges(&self, service: Service) -> &[i64] {
        &self.0[service as usize]
    }

    pub(super) fn permits(&self, service: Service, time: i64) -> bool {
        self.first_time(service, true, time..=time).is_some()
    }

    /// Returns the first of `times` at which the service is permitted, or at which it is denied.
    pub(super) fn first_time(
        &self,
        service: Service,
        is_permitted: bool,
        times: RangeInclusive<i64>,
    ) -> Option<i64> {
        let edges: &[i64] = self.edges(service);
        let passed: usize = edges.partition_point(|edge| edge * 1_000 <= *times.start());
        let first: i64 = if passed.is_multiple_of(2) == is_permitted {
            *times.start()
        } else {
            edges.get(passed)? * 1_000
        };
        times.contains(&first).then_some(first)
    }

    pub(super) fn policy_toml(&self, groups: usize, uses_nat: bool) -> String {
        let mut out = String::from(
            "zone = [{ name = 'outside', services = ['any'] }, { name = 'inside', services = ['any'] }]\n",
        );
        for service in Service::ALL {
            let port: u16 = service.port();
            let tcp: String = if service == Service::Ftp { "ftp".into() } else { format!("tcp/{port}") };
            let rule = |action: &str| {
                format!(
                    "[[rule]]\nname = '{action}-{port}'\nfrom = 'outside'\nto = 'inside'\nsource = 'any'\n\
                     destination = 'any'\napplication = ['{tcp}', 'probe-{port}', 'stream-{port}']\naction = '{action}'\n"
                )
            };
            let schedule: String = format!("schedule = 's-{port}'\n{}", self.schedule_toml(service));
            out += &match service {
                Service::Expiring => {
                    format!(
                        "{}expires = '2027-03-01T{}Z'\n",
                        rule("permit"),
                        time_of_day(self.edges(service)[0])
                    )
                }
                Service::Ftp => rule("permit") + &schedule,
                Service::Blocked => rule("deny") + &schedule + &rule("permit"),
                Service::Kept => rule("permit") + "keep_sessions = 'tcp'\n" + &schedule,
            };
            for (name, udp_port, timeout_s) in [("probe", port, 4), ("stream", service.udp_port(), 600)] {
                _ = writeln!(
                    out,
                    "[[application]]\nname = '{name}-{port}'\nprotocol = 'udp'\ndestination_port = {udp_port}\n\
                     inactivity_timeout = {timeout_s}"
                );
            }
        }
        let public: Ipv4Addr = SOURCE_NAT_ADDRESSES[0].into();
        let addresses: [String; 2] = ["outside = '10.1.255.9'".into(), format!("inside = '{public}'")];
        for (id, addresses) in (1..=groups).zip(addresses.chunks(2 / groups.max(1))) {
            _ = writeln!(out, "[[group]]\nid = {id}\naddresses = {{ {} }}", addresses.join(", "));
        }
        if uses_nat {
            _ = writeln!(
                out,
                "[[nat_pool]]\nname = 'shared'\naddresses = '{public}'\n\
                 [[source_nat]]\nname = 'probes'\ndestination = '{}'\naddress = 'keep'\n\
                 [[source_nat]]\nname = 'shared'\nfrom = 'outside'\naddress = 'shared'",
                Ipv4Addr::from(PROBE_SERVER)
            );
        }
        out
    }

    fn schedule_toml(&self, service: Service) -> String {
        // A denial is active between the windows. Its first window keeps the list from being empty.
        let first: &[i64] =
            if service == Service::Blocked { &[-3 * OUTER_EDGE_S, -OUTER_EDGE_S] } else { &[-OUTER_EDGE_S] };
        let bounds: Vec<i64> = [first, self.edges(service), &[OUTER_EDGE_S]].concat();
        let window = |it: &[i64; 2]| format!("'mon {}-{}'", time_of_day(it[0]), time_of_day(it[1]));
        let windows: Vec<String> = bounds.as_chunks().0.iter().map(window).collect();
        format!(
            "[[schedule]]\nname = 's-{}'\ntime_zone = 'UTC'\nweekly = [{}]\n",
            service.port(),
            windows.join(", ")
        )
    }
}

fn time_of_day(since_start_s: i64) -> String {
    let second: i64 = (START_UNIX_MS / 1_000 + since_start_s) % 86_400;
    format!("{:02}:{:02}:{:02}", second / 3_600, second / 60 % 60, second % 60)
}
