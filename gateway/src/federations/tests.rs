use super::*;
use crate::login::{LoginCredentials, RadiusGrant, fingerprint};
use crate::token::{Seed, TlsExporterValue, Token};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::group::GroupId;
use tidegate_rules::{AuthGroup, CertificateId, GatewayUser};

const EXPORTER: TlsExporterValue = [5; 32];
const SECOND_MS: u64 = 1_000;

fn settings() -> GatewaySettings {
    let staff = AuthGroup {
        name: "staff".into(),
        client_ca_pem: None,
        pool: vec!["10.99.0.0/29".parse().unwrap()],
        app_tunnel_destinations: Vec::new(),
        full_tunnel: true,
        dpd_s: 60,
        inactivity_timeout_s: 300,
        dormant_timeout_s: 3_600,
        max_duration_minutes: 720,
        reconnect_enable: true,
        revoked_certificates: Arc::default(),
        issuers: Vec::new(),
        dns_servers: Vec::new(),
        search_domains: Vec::new(),
    };
    let user = |name: &str| GatewayUser {
        name: name.into(),
        password_hash: Arc::from(""),
        auth_group_index: 0,
        fixed_addresses: [None; 2],
    };
    GatewaySettings {
        redundancy_group: GroupId(1),
        port: 443,
        inside_interface: "inside".into(),
        certificate_chain_pem: Arc::from(""),
        auth_groups: vec![staff],
        users: vec![user("ann"), user("bob")],
        radius: Vec::new(),
    }
}

fn identity(device: &str, federation: Option<&str>) -> Identity {
    let device = (!device.is_empty()).then(|| device.to_owned());
    let federation = federation.map(str::to_owned);
    Identity { user: "ann".into(), auth_group: "staff".into(), device, federation_header: federation }
}

/// A gateway on one node, with a counter for tunnel IDs.
struct TestGateway {
    table: FederationTable,
    settings: GatewaySettings,
    last_tunnel_id: u64,
}

impl TestGateway {
    fn new() -> TestGateway {
        let mut table = FederationTable::default();
        table.become_active_gateway(Now(0));
        TestGateway { table, settings: settings(), last_tunnel_id: 0 }
    }

    fn new_request(&mut self, app: &str) -> AdmissionRequest {
        self.last_tunnel_id += 1;
        let tunnel_id = TunnelId(self.last_tunnel_id);
        AdmissionRequest {
            app_name: app.into(),
            is_full_tunnel: false,
            supports_ipv6: true,
            supports_reconnect_seed: true,
            tunnel_id,
            radius_grant: RadiusGrant::default(),
        }
    }

    fn randomness(&self) -> AdmissionRandomValues {
        AdmissionRandomValues {
            new_federation_id: FederationId([self.last_tunnel_id as u8; 16]),
            reconnect_seed: Seed([self.last_tunnel_id as u8; 32]),
        }
    }

    /// Admits an app by full password authentication, and brings its tunnel up immediately.
    fn log_in(&mut self, identity: &Identity, app: &str, now: u64) -> (TunnelId, AdmittedClient) {
        self.log_in_with(LoginCredentials::Password(fingerprint("")), identity, app, now)
    }

    fn log_in_with(
        &mut self,
        login: LoginCredentials,
        identity: &Identity,
        app: &str,
        now: u64,
    ) -> (TunnelId, AdmittedClient) {
        let request = self.new_request(app);
        let admitted = self
            .table
            .admit_by_login(identity.clone(), login, &request, &self.settings, self.randomness(), Now(now))
            .unwrap();
        self.table.mark_tunnel_up(request.tunnel_id, Now(now));
        (request.tunnel_id, admitted)
    }

    fn reconnect(
        &mut self,
        admitted: &AdmittedClient,
        app: &str,
        counter: u64,
        now: u64,
    ) -> Result<AdmittedClient, TokenRefusal> {
        let request = self.new_request(app);
        let token =
            Token::new(&admitted.reconnect_seed.unwrap(), admitted.federation, app, counter, &EXPORTER);
        let admitted = self.table.admit_by_token(&token, &EXPORTER, &request, &self.settings, Now(now))?;
        self.table.mark_tunnel_up(request.tunnel_id, Now(now));
        Ok(admitted)
    }

    fn state(&self, admitted: &AdmittedClient) -> Option<LifecycleState> {
        self.table.by_id.get(&admitted.federation).map(|it| it.state)
    }
}

#[test]
fn apps_share_federation_only_by_name() {
    // Fails if an app that names no federation joins a named one, or if two unnamed devices are treated as
    // one (B3).
    let mut gateway = TestGateway::new();
    let mut federation_id =
        |device: &str, federation, app| gateway.log_in(&identity(device, federation), app, 0).1.federation;
    let work = federation_id("phone", Some("work"), "mail");
    assert_eq!(federation_id("phone", Some("work"), "maps"), work);
    assert_ne!(federation_id("tablet", Some("work"), "mail"), work);
    let unnamed = federation_id("phone", None, "mail");
    assert!(unnamed != work && unnamed == federation_id("phone", None, "mail"));
    assert_ne!(federation_id("", None, "mail"), federation_id("", None, "mail"));
}

#[test]
fn token_is_single_use_and_keeps_address() {
    // Each refusal is missed without the corresponding check (B7).
    let mut gateway = TestGateway::new();
    let (first, admitted) = gateway.log_in(&identity("phone", None), "mail", 0);
    gateway.table.remove_closed_tunnel(first, Now(SECOND_MS));
    assert_eq!(gateway.state(&admitted), Some(LifecycleState::Dormant));
    let reconnected = gateway.reconnect(&admitted, "mail", 1, 2 * SECOND_MS).unwrap();
    assert_eq!(
        (reconnected.assigned_ipv4_and_ipv6, gateway.state(&admitted)),
        (admitted.assigned_ipv4_and_ipv6, Some(LifecycleState::Cached))
    );
    assert_eq!(gateway.reconnect(&admitted, "mail", 1, 2 * SECOND_MS), Err(TokenRefusal::Replayed));
    let other = AdmittedClient { reconnect_seed: Some(Seed([99; 32])), ..admitted.clone() };
    assert_eq!(gateway.reconnect(&other, "mail", 2, 2 * SECOND_MS), Err(TokenRefusal::BadSignature));
    assert_eq!(
        gateway.reconnect(&admitted, "maps", 2, 2 * SECOND_MS),
        Err(TokenRefusal::Unknown),
        "an app that never authenticated"
    );
    assert_eq!(gateway.reconnect(&admitted, "mail", 2, 720 * 60 * SECOND_MS), Err(TokenRefusal::Expired));
    gateway.settings.auth_groups[0].reconnect_enable = false;
    assert_eq!(gateway.reconnect(&admitted, "mail", 2, 2 * SECOND_MS), Err(TokenRefusal::Disabled));
    assert_eq!(gateway.log_in(&identity("phone", None), "mail", 3 * SECOND_MS).1.reconnect_seed, None);
}

#[test]
fn previous_seed_works_until_app_uses_new_one() {
    // If the old seed were discarded immediately, an app that was briefly offline would have to authenticate
    // again. If it were never discarded, a stolen seed would grant access forever.
    let mut gateway = TestGateway::new();
    let work = identity("phone", Some("work"));
    let (mail, old) = gateway.log_in(&work, "mail", 0);
    let (maps, _) = gateway.log_in(&work, "maps", SECOND_MS);
    let (_, new) = gateway.log_in(&work, "maps", 2 * SECOND_MS);
    assert_eq!((new.replaced_tunnel, &new.tunnels_needing_reconnect_seed[..]), (Some(maps), &[mail][..]));
    assert!(new.reconnect_seed != old.reconnect_seed);
    let middle = AdmittedClient { reconnect_seed: Some(Seed([2; 32])), ..old.clone() };
    assert_eq!(
        gateway.reconnect(&old, "mail", 1, 3 * SECOND_MS),
        Err(TokenRefusal::BadSignature),
        "two authentications ago"
    );
    gateway.reconnect(&middle, "mail", 1, 3 * SECOND_MS).unwrap();
    // Each seed has its own counters, and a client starts at 1.
    gateway.reconnect(&new, "mail", 1, 4 * SECOND_MS).unwrap();
    assert_eq!(gateway.reconnect(&new, "mail", 1, 4 * SECOND_MS), Err(TokenRefusal::Replayed));
    assert_eq!(
        gateway.reconnect(&middle, "mail", 3, 5 * SECOND_MS),
        Err(TokenRefusal::BadSignature),
        "it has the new one"
    );
}

#[test]
fn timeouts_make_federation_dormant_then_end_it() {
    // Fails if a deadline from B4 or B6 is ignored, or if a reconnect extends the maximum duration.
    let mut gateway = TestGateway::new();
    let (tunnel, admitted) = gateway.log_in(&identity("phone", None), "mail", 0);
    let apply_timeouts =
        |gateway: &mut TestGateway, now: u64| gateway.table.apply_timeouts(&gateway.settings, Now(now));
    gateway.table.record_traffic(tunnel, Now(100 * SECOND_MS));
    assert!(
        apply_timeouts(&mut gateway, 399 * SECOND_MS).is_empty()
            && gateway.state(&admitted) == Some(LifecycleState::Cached)
    );
    assert!(
        apply_timeouts(&mut gateway, 400 * SECOND_MS).is_empty()
            && gateway.state(&admitted) == Some(LifecycleState::Dormant)
    );
    gateway.table.record_traffic(tunnel, Now(500 * SECOND_MS));
    assert_eq!(gateway.state(&admitted), Some(LifecycleState::Cached));
    apply_timeouts(&mut gateway, 800 * SECOND_MS);
    assert!(apply_timeouts(&mut gateway, 4_399 * SECOND_MS).is_empty());
    assert_eq!(
        (apply_timeouts(&mut gateway, 4_400 * SECOND_MS), gateway.state(&admitted)),
        (vec![tunnel], None)
    );
    assert_eq!(gateway.reconnect(&admitted, "mail", 1, 4_401 * SECOND_MS), Err(TokenRefusal::Unknown));

    let start = 5_000 * SECOND_MS;
    let (_, admitted) = gateway.log_in(&identity("phone", None), "mail", start);
    for hour in 1..12 {
        gateway.reconnect(&admitted, "mail", hour, start + hour * 3_600 * SECOND_MS).unwrap();
        apply_timeouts(&mut gateway, start + hour * 3_600 * SECOND_MS);
    }
    assert_eq!(
        apply_timeouts(&mut gateway, start + 12 * 3_600 * SECOND_MS).len(),
        1,
        "the tunnel that is up ends as well"
    );
    let gauges = gateway.table.gauges();
    assert_eq!(
        (
            gauges.cached_federations.current,
            gauges.dormant_federations.current,
            gauges.cached_federations.peak
        ),
        (0, 0, 1)
    );
}

#[test]
fn standby_resumes_federation_after_failover() {
    // If the replicated record omitted the seed, the counter or the address, users would have to authenticate
    // again or their connections would break.
    let mut a = TestGateway::new();
    let (_, admitted) = a.log_in(&identity("phone", None), "mail", 1_000 * SECOND_MS);
    a.reconnect(&admitted, "mail", 1, 1_001 * SECOND_MS).unwrap();
    let mut b = TestGateway::new();
    b.table.become_standby_gateway();
    let (records, change_seq) = a.table.changes_after(0, Now(1_002 * SECOND_MS));
    records.into_iter().for_each(|record| drop(b.table.merge_record(record, Now(2 * SECOND_MS))));
    assert!(a.table.changes_after(change_seq, Now(0)).0.is_empty(), "said once");
    assert_eq!(b.state(&admitted), Some(LifecycleState::Cached));
    b.table.become_active_gateway(Now(3 * SECOND_MS));
    assert_eq!(b.state(&admitted), Some(LifecycleState::Dormant));
    assert_eq!(
        b.reconnect(&admitted, "mail", 1, 4 * SECOND_MS),
        Err(TokenRefusal::Replayed),
        "used on the other node"
    );
    assert_eq!(
        b.reconnect(&admitted, "mail", 2, 4 * SECOND_MS).unwrap().assigned_ipv4_and_ipv6,
        admitted.assigned_ipv4_and_ipv6
    );
    // The first node returns with stale state, and learns that the federation was cleared.
    let (tunnels, _) = b.table.end_matching_federations(|_, _| true, Now(5 * SECOND_MS));
    assert_eq!(tunnels.len(), 1);
    a.table
        .changes_after(0, Now(1_010 * SECOND_MS))
        .0
        .into_iter()
        .for_each(|record| drop(b.table.merge_record(record, Now(6 * SECOND_MS))));
    assert_eq!(b.state(&admitted), None, "what was cleared stays so");
    b.table
        .changes_after(0, Now(7 * SECOND_MS))
        .0
        .into_iter()
        .for_each(|record| drop(a.table.merge_record(record, Now(1_011 * SECOND_MS))));
    assert_eq!(a.state(&admitted), None);
}

#[test]
fn tombstone_outlasts_longest_login() {
    // Fails if a node that returns from a long partition resurrects a cleared login, or if tombstones are kept
    // after every login has expired.
    const DAY_MS: u64 = 86_400 * SECOND_MS;
    for (max_duration_min, tombstones_after_31_days) in [(30 * 24 * 60, 0), (0, 1)] {
        let mut gateway = TestGateway::new();
        gateway.settings.auth_groups[0].max_duration_minutes = max_duration_min;
        let (_, admitted) = gateway.log_in(&identity("phone", None), "mail", 0);
        let stale_record = gateway.table.changes_after(0, Now(0)).0.remove(0);
        gateway.table.end_matching_federations(|_, _| true, Now(SECOND_MS));
        gateway.table.apply_timeouts(&gateway.settings, Now(29 * DAY_MS));
        gateway.table.merge_record(stale_record, Now(29 * DAY_MS));
        assert_eq!(gateway.state(&admitted), None);
        gateway.table.apply_timeouts(&gateway.settings, Now(31 * DAY_MS));
        assert_eq!(gateway.table.tombstones.len(), tombstones_after_31_days);
    }
}

#[test]
fn policy_change_disconnects_affected_users() {
    let mut gateway = TestGateway::new();
    let (ann, _) = gateway.log_in(&identity("phone", None), "mail", 0);
    let (bob, admitted) =
        gateway.log_in(&Identity { user: "bob".into(), ..identity("phone", None) }, "mail", 0);
    gateway.settings.users.remove(0);
    assert_eq!(gateway.table.apply_settings(&gateway.settings, None, Now(SECOND_MS)), [ann]);
    // When the pool changes, the app reconnects and gets an address from the new pool.
    gateway.settings.auth_groups[0].pool = vec!["10.98.0.0/29".parse().unwrap()];
    assert_eq!(gateway.table.apply_settings(&gateway.settings, None, Now(SECOND_MS)), [bob]);
    let reconnected = gateway.reconnect(&admitted, "mail", 1, 2 * SECOND_MS).unwrap();
    assert_eq!(reconnected.assigned_ipv4_and_ipv6[0], Some("10.98.0.1".parse().unwrap()));
    // A password change ends the tunnels that were authenticated with the old password.
    let before = gateway.settings.clone();
    gateway.settings.users[0].password_hash = Arc::from("another");
    assert_eq!(gateway.table.apply_settings(&gateway.settings, Some(&before), Now(SECOND_MS)).len(), 1);
}

#[test]
fn exhausted_pool_refuses_until_address_is_reclaimed() {
    let mut gateway = TestGateway::new();
    let clients: Vec<_> =
        (0..6).map(|n| gateway.log_in(&identity(&n.to_string(), None), "mail", 0)).collect();
    let request = gateway.new_request("mail");
    let login = LoginCredentials::Password(fingerprint(""));
    let refused = gateway.table.admit_by_login(
        identity("7", None),
        login,
        &request,
        &gateway.settings,
        gateway.randomness(),
        Now(0),
    );
    assert_eq!(refused, Err(AdmissionError::NoAddress));
    gateway.table.end_matching_federations(|id, _| *id == clients[2].1.federation, Now(SECOND_MS));
    assert_eq!(
        gateway.log_in(&identity("7", None), "mail", SECOND_MS).1.assigned_ipv4_and_ipv6,
        clients[2].1.assigned_ipv4_and_ipv6
    );
    // The address is reclaimed from the app that has been disconnected longest, never from a connected one.
    for (n, at) in [(4, 2 * SECOND_MS), (1, 3 * SECOND_MS)] {
        gateway.table.remove_closed_tunnel(clients[n].0, Now(at));
    }
    assert_eq!(
        gateway.log_in(&identity("8", None), "mail", 4 * SECOND_MS).1.assigned_ipv4_and_ipv6,
        clients[4].1.assigned_ipv4_and_ipv6
    );
    assert_eq!(gateway.state(&clients[1].1), Some(LifecycleState::Dormant));
}

#[test]
fn unresumable_federation_ends_with_its_tunnel() {
    // If entries that no client can resume were kept, six logins from one client would exhaust a small pool.
    let mut gateway = TestGateway::new();
    let request = AdmissionRequest { supports_reconnect_seed: false, ..gateway.new_request("") };
    let login = LoginCredentials::Password(fingerprint(""));
    let admitted = gateway
        .table
        .admit_by_login(identity("", None), login, &request, &gateway.settings, gateway.randomness(), Now(0))
        .unwrap();
    gateway.table.mark_tunnel_up(request.tunnel_id, Now(0));
    assert_eq!(admitted.reconnect_seed, None);
    gateway.table.remove_closed_tunnel(request.tunnel_id, Now(SECOND_MS));
    assert_eq!(gateway.state(&admitted), None);
}

#[test]
fn revocation_closes_tunnels_and_rejects_tokens() {
    // Each case fails if the credentials used at login are not checked against the current policy.
    let (ca, id) = (fingerprint("ca"), CertificateId([7; 16]));
    let by_certificate =
        LoginCredentials::Certificate { ca, id, issuers: [Some(CertificateId([8; 16])), None, None, None] };
    let is_revoked_by = |login: LoginCredentials, change_policy: fn(&mut GatewaySettings)| {
        let mut gateway = TestGateway::new();
        gateway.settings.auth_groups[0].client_ca_pem = Some("ca".into());
        let (tunnel, admitted) = gateway.log_in_with(login, &identity("phone", None), "mail", 0);
        let mut standby = TestGateway {
            table: FederationTable::default(),
            settings: gateway.settings.clone(),
            last_tunnel_id: 9,
        };
        gateway
            .table
            .changes_after(0, Now(0))
            .0
            .into_iter()
            .for_each(|it| drop(standby.table.merge_record(it, Now(0))));
        change_policy(&mut gateway.settings);
        let ended = gateway.table.apply_settings(&gateway.settings, None, Now(SECOND_MS)) == [tunnel];
        // A node that takes over later has not seen the policy change.
        standby.table.become_active_gateway(Now(SECOND_MS));
        standby.settings = gateway.settings.clone();
        let refused =
            standby.reconnect(&admitted, "mail", 1, 2 * SECOND_MS) == Err(TokenRefusal::CredentialsRevoked);
        assert_eq!(ended, refused);
        ended
    };
    let by_password = LoginCredentials::Password(fingerprint(""));
    assert!(!is_revoked_by(by_password, |_| ()) && !is_revoked_by(by_certificate, |_| ()));
    assert!(is_revoked_by(by_password, |it| it.users[0].password_hash = "another".into()));
    assert!(is_revoked_by(by_certificate, |it| it.auth_groups[0].client_ca_pem = Some("other".into())));
    assert!(is_revoked_by(by_certificate, |it| {
        it.auth_groups[0].revoked_certificates = Arc::new(BTreeSet::from([CertificateId([7; 16])]));
    }));
    // The issuing CA is revoked.
    assert!(is_revoked_by(by_certificate, |it| {
        it.auth_groups[0].revoked_certificates = Arc::new(BTreeSet::from([CertificateId([8; 16])]));
    }));
    // The user moves to another group, which also accepts certificates.
    assert!(is_revoked_by(by_password, |it| {
        it.auth_groups.push(AuthGroup { name: "guests".into(), ..it.auth_groups[0].clone() });
        it.users[0].auth_group_index = 1;
    }));
}

#[test]
fn changed_targets_force_reconnect() {
    let mut gateway = TestGateway::new();
    let (tunnel, admitted) = gateway.log_in(&identity("phone", None), "mail", 0);
    let before = gateway.settings.clone();
    gateway.settings.auth_groups[0].app_tunnel_destinations = vec!["10.0.0.0/24".parse().unwrap()];
    assert_eq!(gateway.table.apply_settings(&gateway.settings, Some(&before), Now(SECOND_MS)), [tunnel]);
    assert!(gateway.reconnect(&admitted, "mail", 1, SECOND_MS).is_ok());
}

#[test]
fn one_login_admits_all_federation_apps() {
    // Fails if an app must present a password although it first connects with the federation's seed.
    let mut gateway = TestGateway::new();
    let (_, admitted) = gateway.log_in(&identity("phone", Some("work")), "mail", 0);
    let maps = gateway.reconnect(&admitted, "maps", 1, SECOND_MS).unwrap();
    assert!(
        maps.federation == admitted.federation
            && maps.assigned_ipv4_and_ipv6 != admitted.assigned_ipv4_and_ipv6
    );
    assert_eq!(gateway.reconnect(&admitted, "maps", 1, SECOND_MS), Err(TokenRefusal::Replayed));
}

#[test]
fn user_gets_reserved_address() {
    let mut gateway = TestGateway::new();
    let reserved = Some("10.99.0.1".parse().unwrap());
    gateway.settings.users[0].fixed_addresses = [reserved, None];
    let bob = Identity { user: "bob".into(), ..identity("phone", None) };
    assert_ne!(gateway.log_in(&bob, "mail", 0).1.assigned_ipv4_and_ipv6[0], reserved);
    let (tunnel, ann) = gateway.log_in(&identity("phone", None), "mail", 0);
    assert_eq!(ann.assigned_ipv4_and_ipv6[0], reserved);
    assert_ne!(
        gateway.log_in(&identity("tablet", None), "mail", 0).1.assigned_ipv4_and_ipv6[0],
        reserved,
        "it is in use"
    );
    gateway.table.remove_closed_tunnel(tunnel, Now(SECOND_MS));
    assert_eq!(
        gateway.log_in(&identity("phone", None), "mail", 2 * SECOND_MS).1.assigned_ipv4_and_ipv6[0],
        reserved
    );
}

#[test]
fn changed_address_survives_replication_round_trip() {
    // If a stale replica could override the app's address, its tunnel would be closed every time it came up.
    let (mut a, mut b) = (TestGateway::new(), TestGateway::new());
    b.table.become_standby_gateway();
    let replicate = |from: &TestGateway, to: &mut TestGateway| -> Vec<TunnelId> {
        let records = from.table.changes_after(0, Now(SECOND_MS)).0;
        records.into_iter().flat_map(|record| to.table.merge_record(record, Now(SECOND_MS))).collect()
    };
    let (_, admitted) = a.log_in(&identity("phone", None), "mail", 0);
    replicate(&a, &mut b);
    let higher = "10.99.0.5".parse().unwrap();
    assert!(admitted.assigned_ipv4_and_ipv6[0] < Some(higher));
    a.settings.users[0].fixed_addresses = [Some(higher), None];
    let reconnected = a.reconnect(&admitted, "mail", 1, SECOND_MS).unwrap();
    assert_eq!(reconnected.assigned_ipv4_and_ipv6[0], Some(higher));
    replicate(&a, &mut b);
    assert_eq!(replicate(&b, &mut a), []);
    assert_eq!(a.reconnect(&admitted, "mail", 2, SECOND_MS).unwrap().assigned_ipv4_and_ipv6[0], Some(higher));
}

#[test]
fn policy_change_during_login_rejects_old_credentials() {
    let mut gateway = TestGateway::new();
    let request = gateway.new_request("mail");
    let login = LoginCredentials::Password(fingerprint(""));
    gateway.settings.users[0].password_hash = "another".into();
    let result = gateway.table.admit_by_login(
        identity("phone", None),
        login,
        &request,
        &gateway.settings,
        gateway.randomness(),
        Now(0),
    );
    assert_eq!(result, Err(AdmissionError::CredentialsRevoked));
}

#[test]
fn radius_grant_survives_failover() {
    // Fails if `Session-Timeout` or `Framed-IP-Address` is ignored, or if an address outside the pool is
    // assigned.
    let mut gateway = TestGateway::new();
    let mut log_in = |device: &str, address: [u8; 4]| {
        let radius_grant = RadiusGrant { session_timeout_s: Some(20), framed_address: Some(address.into()) };
        let request = AdmissionRequest { radius_grant, ..gateway.new_request("mail") };
        let login = LoginCredentials::Password(fingerprint(""));
        gateway
            .table
            .admit_by_login(
                identity(device, None),
                login,
                &request,
                &gateway.settings,
                gateway.randomness(),
                Now(0),
            )
            .unwrap()
    };
    let admitted = log_in("phone", [10, 99, 0, 5]);
    assert_eq!(admitted.assigned_ipv4_and_ipv6[0], Some([10, 99, 0, 5].into()));
    assert_eq!(
        log_in("tablet", [10, 99, 0, 5]).assigned_ipv4_and_ipv6[0],
        Some([10, 99, 0, 1].into()),
        "it is in use"
    );
    assert_eq!(log_in("laptop", [10, 0, 2, 5]).assigned_ipv4_and_ipv6[0], Some([10, 99, 0, 2].into()));
    let mut successor = TestGateway { last_tunnel_id: 9, ..TestGateway::new() };
    gateway
        .table
        .changes_after(0, Now(SECOND_MS))
        .0
        .into_iter()
        .for_each(|it| drop(successor.table.merge_record(it, Now(SECOND_MS))));
    assert_eq!(
        successor.reconnect(&admitted, "mail", 1, 2 * SECOND_MS).unwrap().assigned_ipv4_and_ipv6,
        admitted.assigned_ipv4_and_ipv6
    );
    assert_eq!(successor.table.apply_timeouts(&successor.settings, Now(19 * SECOND_MS)), []);
    assert_eq!(successor.table.apply_timeouts(&successor.settings, Now(20 * SECOND_MS)), [TunnelId(10)]);
}
