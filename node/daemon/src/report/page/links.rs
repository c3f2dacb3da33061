//! Shows the reporting node's uplinks and interfaces.

use tidegate_api::markup::escape_for_html;
use tidegate_api::{PortDetails, Status, UplinkState, UplinkStatus};

pub(super) fn render_links(status: &Status, ports: &[PortDetails]) -> String {
    let section = |title: &str, cards: String| match cards.is_empty() {
        true => cards,
        false => format!(
            "<h2>{title} of {}</h2>\n<div class=\"cards\">\n{cards}</div>\n",
            escape_for_html(&status.node)
        ),
    };
    section("Uplinks", status.uplinks.iter().map(render_uplink).collect())
        + &section("Interfaces", ports.iter().map(render_port).collect())
}

fn render_uplink(uplink: &UplinkStatus) -> String {
    let class = match uplink.state {
        UplinkState::Up => "healthy",
        UplinkState::Down => "down",
        _ => "impaired",
    };
    render_card(class, [&uplink.name, &format!("{}, port {}", uplink.family, uplink.port), &uplink.summary()])
}

fn render_port(port: &PortDetails) -> String {
    let state = if port.is_up_but_not_forwarding { "not forwarding" } else { port.state.as_str() };
    let details = [Some(state.to_owned()), port.interface.clone(), port.mtu.map(|mtu| format!("MTU {mtu}"))];
    let details: Vec<_> = details.into_iter().flatten().collect();
    let class = if port.carries_traffic() { "healthy" } else { "down" };
    render_card(class, [&port.name, &format!("zone {}", port.zone), &details.join(", ")])
}

fn render_card(class: &str, texts: [&str; 3]) -> String {
    let [name, context, details] = texts.map(escape_for_html);
    format!(
        "<article class=\"{class}\"><b>{name}</b> <span class=\"muted\">{context}</span><p>{details}</p></article>\n"
    )
}
