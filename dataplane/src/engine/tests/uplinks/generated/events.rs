//! Lets a site's event happen, and checks what becomes of each running flow.

use super::*;

#[derive(Clone, Copy)]
pub(super) struct OpenFlow {
    /// Where the requests enter, and their tuple there.
    origin: (Place, Tuple),
    /// Where they leave.
    pub(super) path: (Place, Tuple),
}

pub(super) fn open(office: &mut Office, origin: (Place, Tuple)) -> OpenFlow {
    let flow = OpenFlow { origin, path: exchange(office, origin, OPENING) };
    flow.assert_continues(office);
    flow
}

impl OpenFlow {
    #[track_caller]
    fn assert_continues(&self, office: &mut Office) {
        assert_eq!(exchange(office, self.origin, ESTABLISHED), self.path);
    }

    #[track_caller]
    fn assert_restarts_at(&self, office: &mut Office, neighbour: Neighbour) {
        // A node that still had the old session would drop the first reply.
        office.replicate();
        assert_eq!(exchange(office, self.origin, OPENING).0, At(neighbour), "the host can start again");
    }

    fn request(&self, office: &mut Office) -> Result<(Place, Tuple), DropReason> {
        office.send(self.origin.0, self.origin.1, ESTABLISHED[0])
    }

    /// Repeats a packet for 10 s without a reply. Returns true if the flow has kept its path.
    fn survives_stall(&self, office: &mut Office) -> bool {
        (0..10).all(|_| {
            office.site.wait_ms(1_000);
            office.send(self.origin.0, self.origin.1, (ACK | PSH, 1001, 5001)) == Ok(self.path)
        })
    }
}

/// The first of `flows` must be a translated flow to the Internet.
pub(super) fn check_event(office: &mut Office, mut flows: Vec<OpenFlow>) {
    let Features { scenario: (_, _, family), protocol, gateway_node, routing, event, .. } = office.features;
    let tuple = Tuple { src: ip(DMZ_HOST[V6]), ..outbound(V6, protocol, 4000) };
    let untranslated = (family == V6).then(|| open(office, (Dmz, tuple)));
    let translated = flows.remove(0);
    match event {
        Event::Nothing | Event::Switchover => {
            office.arrange(if event == Event::Nothing { gateway_node } else { 3 - gateway_node }, routing);
            office.site.wait_ms(AFTER_GRACE_MS);
            flows.extend(untranslated);
        }
        Event::ProviderAFails => lose_provider(office, &mut flows, untranslated),
        Event::ProviderAFallsSilent => fail_probes(office, translated, untranslated),
        Event::ProviderAReturns => fail_back(office, &mut flows, translated, untranslated),
        Event::VpnRouteAppears => {
            reroute(office, Routing::VpnRouter);
            assert_eq!(translated.request(office), Err(DropReason::UplinkLost), "the flow bypasses the VPN");
            office.site.wait_ms(AFTER_GRACE_MS);
            translated.assert_restarts_at(office, Lan);
            flows.remove(0);
            // The rule does not select the NAT64 client. Provider B has become a backup, where `keep_sessions` applies.
            flows.retain(|flow| flow.origin.1.dst != ip(EMBEDDED_REMOTE) || flow.path.0 == At(ProviderA));
        }
        Event::BriefSummaryRoute => {
            let tuple = Tuple { dst: ip(ROUTED_HOST[family]), ..outbound(family, protocol, 4100) };
            let internal = open(office, (At(Lan), tuple));
            reroute(office, Routing::Summary);
            for _ in 0..2 {
                assert_eq!(internal.request(office), Err(DropReason::ZoneMismatch));
                office.site.wait_ms(AFTER_GRACE_MS);
            }
            reroute(office, routing);
            flows = vec![internal];
        }
    }
    flows.iter().for_each(|flow| flow.assert_continues(office));
}

fn reroute(office: &mut Office, routing: Routing) {
    office.arrange(office.features.gateway_node, routing);
}

#[track_caller]
fn assert_leaves_by(office: &mut Office, flow: Option<OpenFlow>, provider: Neighbour) {
    if let Some(flow) = flow {
        assert_eq!(exchange(office, flow.origin, ESTABLISHED).0, At(provider));
    }
}

/// Provider A loses its routes for a while. Its port forwards' connections must outlast that.
fn lose_provider(office: &mut Office, flows: &mut Vec<OpenFlow>, untranslated: Option<OpenFlow>) {
    reroute(office, Routing::OnlyB);
    office.site.wait_ms(AFTER_GRACE_MS);
    assert_leaves_by(office, untranslated, ProviderB);
    for flow in flows.extract_if(.., |flow| flow.origin.0 != At(ProviderA)) {
        match flow.path.0 {
            At(ProviderA) => flow.assert_restarts_at(office, ProviderB),
            _ => flow.assert_continues(office),
        }
    }
    reroute(office, office.features.routing);
}

/// Only the flows that get no replies may leave provider A, whose other flows still work.
fn fail_probes(office: &mut Office, answered: OpenFlow, untranslated: Option<OpenFlow>) {
    let origin = (At(Lan), Tuple { src_port: 4100, protocol: proto::UDP, ..answered.origin.1 });
    let one_way = OpenFlow { origin, path: office.send(origin.0, origin.1, OPENING[0]).unwrap() };
    reroute(office, Routing::PreferB);
    assert_leaves_by(office, untranslated, ProviderB);
    for flow in [answered, one_way] {
        assert_eq!(flow.survives_stall(office), flow.path.0 == At(ProviderB), "the flow's line is dead");
        if flow.path.0 == At(ProviderA) {
            flow.assert_restarts_at(office, ProviderB);
        }
    }
}

fn fail_back(
    office: &mut Office,
    flows: &mut Vec<OpenFlow>,
    translated: OpenFlow,
    untranslated: Option<OpenFlow>,
) {
    let Features { keep_sessions, protocol, routing, .. } = office.features;
    reroute(office, routing);
    office.site.wait_ms(AFTER_GRACE_MS);
    let is_kept = routing == Routing::LoadSharing
        || keep_sessions == Some("all")
        || keep_sessions == Some("tcp") && protocol == proto::TCP;
    // The provider's own table has no route for an untranslated source.
    let stays = is_kept && routing != Routing::TableForProvider;
    assert_leaves_by(office, untranslated, if stays { ProviderB } else { ProviderA });
    if is_kept || keep_sessions.is_none() {
        assert_eq!(translated.survives_stall(office), is_kept, "the flow's server has paused");
    } else {
        flows
            .extract_if(.., |flow| flow.path.0 == At(ProviderB))
            .for_each(|flow| flow.assert_restarts_at(office, ProviderA));
    }
}
