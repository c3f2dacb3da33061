use super::*;
use crate::login::{Grant, Login, fingerprint};
use crate::token::{Exporter, Seed, Token};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::group::GroupId;
use tidegate_rules::{AuthGroup, CertificateId, GatewayUser};

const EXPORTER: Exporter = [5; 32];
const S: u64 = 1_000;

fn settings() -> GatewaySettings {
    let staff = AuthGroup {
        name: "staff".into(),
        ca: None,
        pool: vec!["10.99.0.0/29".parse().unwrap()],
        targets: Vec::new(),
        full_tunnel: true,
        dpd_s: 60,
        inactivity_s: 300,
        dormant_timeout_s: 3_600,
        max_duration_min: 720,
        reconnect_enable: true,
        revoked: Arc::default(),
        issuers: Vec::new(),
        dns: Vec::new(),
        search: Vec::new(),
    };
    let user = |name: &str| GatewayUser {
        name: name.into(),
        password: Arc::from(""),
        group: 0,
        addresses: [None; 2],
    };
    GatewaySettings {
        group: GroupId(1),
        port: 443,
        inside: "inside".into(),
        certificate: Arc::from(""),
        auth_groups: vec![staff],
        users: vec![user("ann"), user("bob")],
        radius: Vec::new(),
    }
}

fn identity(device: &str, federation: Option<&str>) -> Identity {
    let device = (!device.is_empty()).then(|| device.to_owned());
    let federation = federation.map(str::to_owned);
    Identity { user: "ann".into(), group: "staff".into(), device, federation }
}

/// A gateway on one node, with a counter for tunnel IDs.
struct Gateway {
    it: Federations,
    settings: GatewaySettings,
    tunnels: u64,
}

impl Gateway {
    fn new() -> Gateway {
        let mut it = Federations::default();
        it.take_over(Now(0));
        Gateway { it, settings: settings(), tunnels: 0 }
    }

    fn arrival(&mut self, app: &str) -> Arrival {
        self.tunnels += 1;
        let tunnel = TunnelId(self.tunnels);
        Arrival {
            app: app.into(),
            full: false,
            carries_v6: true,
            takes_seed: true,
            tunnel,
            grant: Grant::default(),
        }
    }

    fn fresh(&self) -> Fresh {
        Fresh { id: FederationId([self.tunnels as u8; 16]), seed: Seed([self.tunnels as u8; 32]) }
    }

    /// Admits an app by full password authentication, and brings its tunnel up immediately.
    fn enter(&mut self, identity: &Identity, app: &str, now: u64) -> (TunnelId, Entry) {
        self.enter_by(Login::Password(fingerprint("")), identity, app, now)
    }

    fn enter_by(&mut self, login: Login, identity: &Identity, app: &str, now: u64) -> (TunnelId, Entry) {
        let arrival = self.arrival(app);
        let who = (identity.clone(), login);
        let entry = self.it.enter(who, &arrival, &self.settings, self.fresh(), Now(now)).unwrap();
        self.it.up(arrival.tunnel, Now(now));
        (arrival.tunnel, entry)
    }

    fn come_back(&mut self, entry: &Entry, app: &str, counter: u64, now: u64) -> Result<Entry, TokenRefusal> {
        let arrival = self.arrival(app);
        let token = Token::new(&entry.seed.unwrap(), entry.federation, app, counter, &EXPORTER);
        let entry = self.it.come_back(&token, &EXPORTER, &arrival, &self.settings, Now(now))?;
        self.it.up(arrival.tunnel, Now(now));
        Ok(entry)
    }

    fn stage(&self, entry: &Entry) -> Option<Stage> {
        self.it.all.get(&entry.federation).map(|it| it.stage)
    }
}

#[test]
fn apps_of_one_device_share_a_federation_only_by_its_name() {
    // Fails if an app that names no federation joins a named one, or if two unnamed devices are treated as
    // one (B3).
    let mut g = Gateway::new();
    let mut of = |device: &str, federation, app| g.enter(&identity(device, federation), app, 0).1.federation;
    let work = of("phone", Some("work"), "mail");
    assert_eq!(of("phone", Some("work"), "maps"), work);
    assert_ne!(of("tablet", Some("work"), "mail"), work);
    let alone = of("phone", None, "mail");
    assert!(alone != work && alone == of("phone", None, "mail"));
    assert_ne!(of("", None, "mail"), of("", None, "mail"));
}

#[test]
fn an_app_comes_back_once_by_each_token_and_has_its_address() {
    // Each refusal is missed without the corresponding check (B7).
    let mut g = Gateway::new();
    let (first, entry) = g.enter(&identity("phone", None), "mail", 0);
    g.it.down(first, Now(S));
    assert_eq!(g.stage(&entry), Some(Stage::Dormant));
    let again = g.come_back(&entry, "mail", 1, 2 * S).unwrap();
    assert_eq!((again.addresses, g.stage(&entry)), (entry.addresses, Some(Stage::Cached)));
    assert_eq!(g.come_back(&entry, "mail", 1, 2 * S), Err(TokenRefusal::Used));
    let other = Entry { seed: Some(Seed([99; 32])), ..entry.clone() };
    assert_eq!(g.come_back(&other, "mail", 2, 2 * S), Err(TokenRefusal::Forged));
    assert_eq!(
        g.come_back(&entry, "maps", 2, 2 * S),
        Err(TokenRefusal::Unknown),
        "an app that never authenticated"
    );
    assert_eq!(g.come_back(&entry, "mail", 2, 720 * 60 * S), Err(TokenRefusal::Expired));
    g.settings.auth_groups[0].reconnect_enable = false;
    assert_eq!(g.come_back(&entry, "mail", 2, 2 * S), Err(TokenRefusal::Off));
    assert_eq!(g.enter(&identity("phone", None), "mail", 3 * S).1.seed, None);
}

#[test]
fn a_new_authentication_makes_a_new_seed_and_the_old_one_holds_until_each_app_has_it() {
    // If the old seed were discarded immediately, an app that was briefly offline would have to authenticate
    // again. If it were never discarded, a stolen seed would grant access forever.
    let mut g = Gateway::new();
    let work = identity("phone", Some("work"));
    let (mail, old) = g.enter(&work, "mail", 0);
    let (maps, _) = g.enter(&work, "maps", S);
    let (_, new) = g.enter(&work, "maps", 2 * S);
    assert_eq!((new.replaces, &new.tell[..]), (Some(maps), &[mail][..]));
    assert!(new.seed != old.seed);
    let between = Entry { seed: Some(Seed([2; 32])), ..old.clone() };
    assert_eq!(g.come_back(&old, "mail", 1, 3 * S), Err(TokenRefusal::Forged), "two authentications ago");
    g.come_back(&between, "mail", 1, 3 * S).unwrap();
    // Each seed has its own counters, and a client starts at 1.
    g.come_back(&new, "mail", 1, 4 * S).unwrap();
    assert_eq!(g.come_back(&new, "mail", 1, 4 * S), Err(TokenRefusal::Used));
    assert_eq!(g.come_back(&between, "mail", 3, 5 * S), Err(TokenRefusal::Forged), "it has the new one");
}

#[test]
fn time_makes_a_federation_dormant_and_ends_it() {
    // Fails if a deadline from B4 or B6 is ignored, or if a reconnect extends the maximum duration.
    let mut g = Gateway::new();
    let (tunnel, entry) = g.enter(&identity("phone", None), "mail", 0);
    let age = |g: &mut Gateway, now: u64| g.it.age(&g.settings, Now(now));
    g.it.pass(tunnel, Now(100 * S));
    assert!(age(&mut g, 399 * S).is_empty() && g.stage(&entry) == Some(Stage::Cached));
    assert!(age(&mut g, 400 * S).is_empty() && g.stage(&entry) == Some(Stage::Dormant));
    g.it.pass(tunnel, Now(500 * S));
    assert_eq!(g.stage(&entry), Some(Stage::Cached));
    age(&mut g, 800 * S);
    assert!(age(&mut g, 4_399 * S).is_empty());
    assert_eq!((age(&mut g, 4_400 * S), g.stage(&entry)), (vec![tunnel], None));
    assert_eq!(g.come_back(&entry, "mail", 1, 4_401 * S), Err(TokenRefusal::Unknown));

    let start = 5_000 * S;
    let (_, entry) = g.enter(&identity("phone", None), "mail", start);
    for hour in 1..12 {
        g.come_back(&entry, "mail", hour, start + hour * 3_600 * S).unwrap();
        age(&mut g, start + hour * 3_600 * S);
    }
    assert_eq!(age(&mut g, start + 12 * 3_600 * S).len(), 1, "the tunnel that is up ends as well");
    let tallies = g.it.tallies();
    assert_eq!((tallies.cached.current, tallies.dormant.current, tallies.cached.peak), (0, 0, 1));
}

#[test]
fn another_node_goes_on_where_the_first_one_died() {
    // If the replicated record omitted the seed, the counter or the address, users would have to authenticate
    // again or their connections would break.
    let mut a = Gateway::new();
    let (_, entry) = a.enter(&identity("phone", None), "mail", 1_000 * S);
    a.come_back(&entry, "mail", 1, 1_001 * S).unwrap();
    let mut b = Gateway::new();
    b.it.let_go();
    let (records, change) = a.it.changes_after(0, Now(1_002 * S));
    records.into_iter().for_each(|record| drop(b.it.learn(record, Now(2 * S))));
    assert!(a.it.changes_after(change, Now(0)).0.is_empty(), "said once");
    assert_eq!(b.stage(&entry), Some(Stage::Cached));
    b.it.take_over(Now(3 * S));
    assert_eq!(b.stage(&entry), Some(Stage::Dormant));
    assert_eq!(b.come_back(&entry, "mail", 1, 4 * S), Err(TokenRefusal::Used), "used on the other node");
    assert_eq!(b.come_back(&entry, "mail", 2, 4 * S).unwrap().addresses, entry.addresses);
    // The first node returns with stale state, and learns that the federation was cleared.
    let (tunnels, _) = b.it.clear(|_, _| true, Now(5 * S));
    assert_eq!(tunnels.len(), 1);
    a.it.changes_after(0, Now(1_010 * S))
        .0
        .into_iter()
        .for_each(|record| drop(b.it.learn(record, Now(6 * S))));
    assert_eq!(b.stage(&entry), None, "what was cleared stays so");
    b.it.changes_after(0, Now(7 * S))
        .0
        .into_iter()
        .for_each(|record| drop(a.it.learn(record, Now(1_011 * S))));
    assert_eq!(a.stage(&entry), None);
}

#[test]
fn whom_the_policy_does_not_know_any_more_is_out() {
    let mut g = Gateway::new();
    let (ann, _) = g.enter(&identity("phone", None), "mail", 0);
    let (bob, entry) = g.enter(&Identity { user: "bob".into(), ..identity("phone", None) }, "mail", 0);
    g.settings.users.remove(0);
    assert_eq!(g.it.go_by(&g.settings, None, Now(S)), [ann]);
    // When the pool changes, the app reconnects and gets an address from the new pool.
    g.settings.auth_groups[0].pool = vec!["10.98.0.0/29".parse().unwrap()];
    assert_eq!(g.it.go_by(&g.settings, None, Now(S)), [bob]);
    let again = g.come_back(&entry, "mail", 1, 2 * S).unwrap();
    assert_eq!(again.addresses[0], Some("10.98.0.1".parse().unwrap()));
    // A password change ends the tunnels that were authenticated with the old password.
    let before = g.settings.clone();
    g.settings.users[0].password = Arc::from("another");
    assert_eq!(g.it.go_by(&g.settings, Some(&before), Now(S)).len(), 1);
}

#[test]
fn a_group_without_free_addresses_refuses_and_a_free_one_is_given_again() {
    let mut g = Gateway::new();
    let entries: Vec<_> = (0..6).map(|n| g.enter(&identity(&n.to_string(), None), "mail", 0)).collect();
    let arrival = g.arrival("mail");
    let who = (identity("7", None), Login::Password(fingerprint("")));
    let refused = g.it.enter(who, &arrival, &g.settings, g.fresh(), Now(0));
    assert_eq!(refused, Err(NoEntry::NoAddress));
    g.it.clear(|id, _| *id == entries[2].1.federation, Now(S));
    assert_eq!(g.enter(&identity("7", None), "mail", S).1.addresses, entries[2].1.addresses);
    // The address is reclaimed from the app that has been disconnected longest, never from a connected one.
    for (n, at) in [(4, 2 * S), (1, 3 * S)] {
        g.it.down(entries[n].0, Now(at));
    }
    assert_eq!(g.enter(&identity("8", None), "mail", 4 * S).1.addresses, entries[4].1.addresses);
    assert_eq!(g.stage(&entries[1].1), Some(Stage::Dormant));
}

#[test]
fn who_names_nothing_and_takes_no_seed_leaves_nothing_behind() {
    // If entries that no client can resume were kept, six logins from one client would exhaust a small pool.
    let mut g = Gateway::new();
    let arrival = Arrival { takes_seed: false, ..g.arrival("") };
    let who = (identity("", None), Login::Password(fingerprint("")));
    let entry = g.it.enter(who, &arrival, &g.settings, g.fresh(), Now(0)).unwrap();
    g.it.up(arrival.tunnel, Now(0));
    assert_eq!(entry.seed, None);
    g.it.down(arrival.tunnel, Now(S));
    assert_eq!(g.stage(&entry), None);
}

#[test]
fn what_the_policy_takes_back_is_over_at_once_and_for_tokens_too() {
    // Each case fails if the credentials used at login are not checked against the current policy.
    let (ca, id) = (fingerprint("ca"), CertificateId([7; 16]));
    let by_certificate =
        Login::Certificate { ca, id, above: [Some(CertificateId([8; 16])), None, None, None] };
    let run = |login: Login, change: fn(&mut GatewaySettings)| {
        let mut g = Gateway::new();
        g.settings.auth_groups[0].ca = Some("ca".into());
        let (tunnel, entry) = g.enter_by(login, &identity("phone", None), "mail", 0);
        let mut late = Gateway { it: Federations::default(), settings: g.settings.clone(), tunnels: 9 };
        g.it.changes_after(0, Now(0)).0.into_iter().for_each(|it| drop(late.it.learn(it, Now(0))));
        change(&mut g.settings);
        let ended = g.it.go_by(&g.settings, None, Now(S)) == [tunnel];
        // A node that takes over later has not seen the policy change.
        late.it.take_over(Now(S));
        late.settings = g.settings.clone();
        let refused = late.come_back(&entry, "mail", 1, 2 * S) == Err(TokenRefusal::Withdrawn);
        assert_eq!(ended, refused);
        ended
    };
    let by_password = Login::Password(fingerprint(""));
    assert!(!run(by_password, |_| ()) && !run(by_certificate, |_| ()));
    assert!(run(by_password, |it| it.users[0].password = "another".into()));
    assert!(run(by_certificate, |it| it.auth_groups[0].ca = Some("other".into())));
    assert!(run(by_certificate, |it| {
        it.auth_groups[0].revoked = Arc::new(BTreeSet::from([CertificateId([7; 16])]));
    }));
    // The issuing CA is revoked.
    assert!(run(by_certificate, |it| {
        it.auth_groups[0].revoked = Arc::new(BTreeSet::from([CertificateId([8; 16])]));
    }));
    // The user moves to another group, which also accepts certificates.
    assert!(run(by_password, |it| {
        it.auth_groups.push(AuthGroup { name: "guests".into(), ..it.auth_groups[0].clone() });
        it.users[0].group = 1;
    }));
}

#[test]
fn other_targets_make_the_app_come_back_for_them() {
    let mut g = Gateway::new();
    let (tunnel, entry) = g.enter(&identity("phone", None), "mail", 0);
    let before = g.settings.clone();
    g.settings.auth_groups[0].targets = vec!["10.0.0.0/24".parse().unwrap()];
    assert_eq!(g.it.go_by(&g.settings, Some(&before), Now(S)), [tunnel]);
    assert!(g.come_back(&entry, "mail", 1, S).is_ok());
}

#[test]
fn one_login_is_enough_for_all_apps_of_a_federation() {
    // Fails if an app must present a password although it first connects with the federation's seed.
    let mut g = Gateway::new();
    let (_, entry) = g.enter(&identity("phone", Some("work")), "mail", 0);
    let maps = g.come_back(&entry, "maps", 1, S).unwrap();
    assert!(maps.federation == entry.federation && maps.addresses != entry.addresses);
    assert_eq!(g.come_back(&entry, "maps", 1, S), Err(TokenRefusal::Used));
}

#[test]
fn a_user_always_gets_the_address_that_is_kept_for_her() {
    let mut g = Gateway::new();
    let own = Some("10.99.0.1".parse().unwrap());
    g.settings.users[0].addresses = [own, None];
    let bob = Identity { user: "bob".into(), ..identity("phone", None) };
    assert_ne!(g.enter(&bob, "mail", 0).1.addresses[0], own);
    let (tunnel, ann) = g.enter(&identity("phone", None), "mail", 0);
    assert_eq!(ann.addresses[0], own);
    assert_ne!(g.enter(&identity("tablet", None), "mail", 0).1.addresses[0], own, "it is in use");
    g.it.down(tunnel, Now(S));
    assert_eq!(g.enter(&identity("phone", None), "mail", 2 * S).1.addresses[0], own);
}

#[test]
fn an_address_that_has_changed_stays_when_all_nodes_have_spoken() {
    // If a stale replica could override the app's address, its tunnel would be closed every time it came up.
    let (mut a, mut b) = (Gateway::new(), Gateway::new());
    b.it.let_go();
    let tell = |from: &Gateway, to: &mut Gateway| -> Vec<TunnelId> {
        let records = from.it.changes_after(0, Now(S)).0;
        records.into_iter().flat_map(|record| to.it.learn(record, Now(S))).collect()
    };
    let (_, entry) = a.enter(&identity("phone", None), "mail", 0);
    tell(&a, &mut b);
    let higher = "10.99.0.5".parse().unwrap();
    assert!(entry.addresses[0] < Some(higher));
    a.settings.users[0].addresses = [Some(higher), None];
    let back = a.come_back(&entry, "mail", 1, S).unwrap();
    assert_eq!(back.addresses[0], Some(higher));
    tell(&a, &mut b);
    assert_eq!(tell(&b, &mut a), []);
    assert_eq!(a.come_back(&entry, "mail", 2, S).unwrap().addresses[0], Some(higher));
}

#[test]
fn nobody_is_let_in_by_a_policy_that_changed_during_the_check() {
    let mut g = Gateway::new();
    let arrival = g.arrival("mail");
    let who = (identity("phone", None), Login::Password(fingerprint("")));
    g.settings.users[0].password = "another".into();
    let entered = g.it.enter(who, &arrival, &g.settings, g.fresh(), Now(0));
    assert_eq!(entered, Err(NoEntry::Withdrawn));
}

#[test]
fn what_a_radius_server_grants_holds_at_the_next_node_too() {
    // Fails if `Session-Timeout` or `Framed-IP-Address` is ignored, or if an address outside the pool is
    // assigned.
    let mut g = Gateway::new();
    let mut enter = |device: &str, address: [u8; 4]| {
        let grant = Grant { timeout_s: Some(20), address: Some(address.into()) };
        let arrival = Arrival { grant, ..g.arrival("mail") };
        let who = (identity(device, None), Login::Password(fingerprint("")));
        g.it.enter(who, &arrival, &g.settings, g.fresh(), Now(0)).unwrap()
    };
    let entry = enter("phone", [10, 99, 0, 5]);
    assert_eq!(entry.addresses[0], Some([10, 99, 0, 5].into()));
    assert_eq!(enter("tablet", [10, 99, 0, 5]).addresses[0], Some([10, 99, 0, 1].into()), "it is in use");
    assert_eq!(enter("laptop", [10, 0, 2, 5]).addresses[0], Some([10, 99, 0, 2].into()));
    let mut next = Gateway { tunnels: 9, ..Gateway::new() };
    g.it.changes_after(0, Now(S)).0.into_iter().for_each(|it| drop(next.it.learn(it, Now(S))));
    assert_eq!(next.come_back(&entry, "mail", 1, 2 * S).unwrap().addresses, entry.addresses);
    assert_eq!(next.it.age(&next.settings, Now(19 * S)), []);
    assert_eq!(next.it.age(&next.settings, Now(20 * S)), [TunnelId(10)]);
}
