use super::*;
use crate::top::event::TopEvent;
use crate::top::state::TopUpdate;
use crate::top::state::tests::{empty_state, tcp_session, top_sessions};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use std::time::Duration;
use tidegate_api::{
    AgeingStatus, ClusterOccupancy, GroupAddress, GroupDetails, GroupList, TotalOccupancy, UnansweredNode,
};

const BATCH_OPTIONS: RenderOptions = RenderOptions { use_color: false, is_interactive: false };
const MONOCHROME_OPTIONS: RenderOptions = RenderOptions { use_color: false, is_interactive: true };
const COLOR_OPTIONS: RenderOptions = RenderOptions { use_color: true, is_interactive: true };

fn sample_occupancy(nodes: u16) -> ClusterOccupancy {
    let node = |node_id| NodeOccupancy {
        node: format!("fw-{node_id}"),
        node_id,
        owned_sessions: 300,
        used_slots: 600,
        capacity: 1_000,
        occupancy_percent: 60.0 + f64::from(node_id),
        session_growth_per_s: Some(12.0),
    };
    ClusterOccupancy {
        nodes: (1..=nodes).map(node).collect(),
        cluster: TotalOccupancy {
            sessions: 600,
            capacity: 1_000,
            occupancy_percent: 60.0,
            session_growth_per_s: Some(24.0),
        },
        high_watermark_percent: 80,
        low_watermark_percent: 70,
        ageing: AgeingStatus::default(),
        history_percent: vec![10.0, 35.0, 60.0],
        history_step_s: 5,
        unanswered_nodes: Vec::new(),
    }
}

fn populated_state(nodes: u16, sessions: usize) -> TopState {
    let mut state = empty_state(TopOrder::Bytes);
    state.apply_update(TopUpdate::Occupancy(Ok(sample_occupancy(nodes))));
    let sample_sessions =
        (0..sessions).map(|n| tcp_session(&format!("1-7-{n}"), 3_000_000 - n as u64, 61.0, Some(1_800.0)));
    state.apply_update(TopUpdate::Sessions(
        Duration::from_secs(1),
        Ok(top_sessions(sample_sessions.collect())),
    ));
    let text = "fw-1: tcp 198.51.100.7:50000 -> 192.0.2.5:443 created, policy outside/inside/web".to_owned();
    let address =
        |address: &str| GroupAddress { interface: "outside".to_owned(), address: address.to_owned() };
    let group = GroupDetails {
        addresses: vec![address("198.51.100.1"), address("192.0.2.1")],
        active_node: Some("fw-2".to_owned()),
        ..GroupDetails::default()
    };
    state.apply_update(TopUpdate::Groups(GroupList { groups: vec![group] }));
    state.apply_update(TopUpdate::Event(TopEvent {
        timestamp_rfc3339: "2025-03-04T10:15:30.123Z".to_owned(),
        text,
        is_session_event: true,
    }));
    state
}

fn draw_to_terminal(
    state: &TopState,
    options: RenderOptions,
    width: u16,
    height: u16,
) -> Terminal<TestBackend> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw_screen(state, options, frame.area(), frame.buffer_mut())).unwrap();
    terminal
}

fn screen_lines(terminal: &Terminal<TestBackend>) -> Vec<String> {
    let buffer = terminal.backend().buffer();
    let cells = buffer.content().chunks(usize::from(buffer.area().width.max(1)));
    cells.map(|row| row.iter().map(|c| c.symbol()).collect::<String>().trim_end().to_owned()).collect()
}

#[test]
fn screen_shows_nodes_sessions_and_events() {
    // Golden test: fails if any element is missing or has moved.
    let shown = screen_lines(&draw_to_terminal(&populated_state(2, 2), MONOCHROME_OPTIONS, 120, 18));
    let expected = [
        "600 sessions, 60.0 % of 1000, +24/s   watermarks: high 80 %, low 70 %   ageing: normal",
        "▁▅█  occupancy, last 15.0s",
        "",
        "NODE     OCCUPANCY                         OWNED  USED  CAPACITY  GROWTH  ACTIVE FOR",
        "cluster  ██████████████··|··|····  60.0 %  600    -     1000      +24/s",
        "fw-1     ███████████████·|··|····  61.0 %  300    600   1000      +12/s",
        "fw-2     ███████████████·|··|····  62.0 %  300    600   1000      +12/s   198.51.100.1 192.0.2.1",
        "",
        "2 of 2 sessions, by bytes",
        "BYTES    RATE  PROTO  SOURCE              DESTINATION    AGE    REMAINING  STATE        OWNER  POLICY",
        "2.9 MiB  -     tcp    198.51.100.7:50000  192.0.2.5:443  1m01s  30m00s     established  fw-1   outside/inside/web",
        "2.9 MiB  -     tcp    198.51.100.7:50000  192.0.2.5:443  1m01s  30m00s     established  fw-1   outside/inside/web",
        "",
        "",
        "",
        "Recent events, UTC",
        "03-04 10:15:30  fw-1: tcp 198.51.100.7:50000 -> 192.0.2.5:443 created, policy outside/inside/web",
        "r rate   b bytes   d duration   m remaining   h hosts   q quit",
    ];
    assert_eq!(shown, expected);
}

const LONG_IPV6_SOURCE: &str = "2001:db8:1111:2222:3333:4444:5555:6666";
const LONG_IPV6_DESTINATION: &str = "2001:db8:aaaa:bbbb:cccc:dddd:eeee:ffff";

/// Returns a state in which the first session and one virtual address use full-length IPv6 addresses.
fn state_with_ipv6() -> TopState {
    let mut state = populated_state(2, 2);
    let forward = &mut state.rows[0].session.forward;
    (forward.source, forward.destination) = (LONG_IPV6_SOURCE.to_owned(), LONG_IPV6_DESTINATION.to_owned());
    state.groups.groups[0].addresses[1].address = LONG_IPV6_DESTINATION.to_owned();
    state
}

#[test]
fn eighty_columns_omit_whole_fields() {
    let shown = screen_lines(&draw_to_terminal(&populated_state(2, 2), MONOCHROME_OPTIONS, 80, 18));
    assert_eq!(shown[0], "600 sessions, 60.0 % of 1000, +24/s   ageing: normal");
    assert_eq!(shown[3], "NODE     OCCUPANCY             OWNED  USED  CAPACITY  GROWTH  ACTIVE FOR");
    assert_eq!(shown[6], "fw-2     ███████·||··  62.0 %  300    600   1000      +12/s   198.51.100.1 …");
    assert_eq!(shown[9], "BYTES    RATE  PROTO  SOURCE              DESTINATION    AGE    REMAINING");
    assert_eq!(shown[16], "03-04 10:15:30  fw-1: tcp 198.51.100.7:50000 -> 192.0.2.5:443 created, policy …");
}

#[test]
fn long_ipv6_endpoints_are_visibly_abbreviated() {
    let state = state_with_ipv6();
    let shown = screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, 80, 18));
    assert_eq!(shown[10], "2.9 MiB  tcp    [2001:db8:1111:…555:6666]:50000  [2001:db8:aaaa:…:eeee:ffff]:443");
    assert_eq!(
        shown[11].split_whitespace().collect::<Vec<_>>()[3..],
        ["198.51.100.7:50000", "192.0.2.5:443"]
    );
    let wide = &screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, 120, 18))[10];
    assert!(wide.contains(&format!("[{LONG_IPV6_SOURCE}]:50000  [{LONG_IPV6_DESTINATION}]:443")), "{wide}");
}

#[test]
fn no_width_truncates_silently() {
    use tidegate_api::{HostCounters, HostRow, TopHosts};
    let mut degraded = state_with_ipv6();
    degraded.occupancy.ageing.aggressive = true;
    degraded.occupancy.ageing.since = Some("2025-03-04T10:15:30.123Z".to_owned());
    degraded.apply_update(TopUpdate::Occupancy(Err(format!(
        "cannot connect to {LONG_IPV6_SOURCE} within 5000 ms"
    ))));
    let mut hosts_state = state_with_ipv6();
    let counters =
        HostCounters { sessions: 123_456, packets: 987_654_321, bytes: 2_048, refused_attempts: 77_777 };
    let rows = vec![HostRow { name: LONG_IPV6_SOURCE.to_owned(), counters }];
    hosts_state.hosts_view = Some(SessionGroupingAndSort::default());
    hosts_state.apply_update(TopUpdate::Hosts(Ok(TopHosts { rows, total: counters, ..TopHosts::default() })));
    for mut state in [populated_state(2, 2), state_with_ipv6(), degraded, hosts_state] {
        // With one sample, the trend is either shown unchanged or omitted.
        state.occupancy.history_percent.truncate(1);
        let complete = screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, 300, 24)).join("\n");
        // The summary loses a comma when the field after it is omitted.
        let words: Vec<&str> = complete.split_whitespace().map(|word| word.trim_end_matches(',')).collect();
        for width in 1..=160 {
            let shown = screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, width, 24)).join("\n");
            for word in shown.split_whitespace().map(|word| word.trim_end_matches(',')) {
                let is_bar = word.chars().all(|c| "█·|".contains(c));
                assert!(words.contains(&word) || word.contains('…') || is_bar, "{word} at {width}:\n{shown}");
            }
            if width >= 40 {
                let mode = if state.occupancy.ageing.aggressive { "AGGRESSIVE" } else { "normal" };
                let expected = [&format!("ageing: {mode}"), "62.0 %", "SOURCE", "q quit"];
                assert!(expected.iter().all(|text| shown.contains(text)), "at {width}:\n{shown}");
            }
        }
    }
}

#[test]
fn trend_label_matches_the_samples_shown() {
    let mut state = populated_state(2, 2);
    (state.occupancy.history_percent, state.occupancy.history_step_s) = (vec![60.0; 60], 1);
    let shown = screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, 60, 18));
    assert_eq!(shown[1], format!("{}  occupancy, last 37.0s", "▁".repeat(37)));
}

#[test]
fn keys_switch_between_hosts_and_sessions() {
    // Fails if a key has no effect, or if the rows of one view appear under the title of another.
    use crate::top::state::command_for_key;
    use tidegate_api::{GroupBy, HostCounters, HostRow, SortMeasure, TopHosts};
    let mut state = populated_state(2, 2);
    let press = |state: &mut TopState, keys: &str| {
        keys.chars().filter_map(command_for_key).for_each(|command| state.apply_command(command));
        screen_lines(&draw_to_terminal(state, MONOCHROME_OPTIONS, 120, 18))[8..12].to_vec()
    };
    let counters = HostCounters { sessions: 3, packets: 40, bytes: 2_048, refused_attempts: 7 };
    let rows = vec![HostRow { name: "192.0.2.5".to_owned(), counters }];
    let (by, sort_by) = (GroupBy::Destination, SortMeasure::Bytes);
    state.apply_update(TopUpdate::Hosts(Ok(TopHosts {
        group_by: by,
        sort_by,
        sample_period_ms: 2_000,
        rows,
        total: counters,
        ..TopHosts::default()
    })));
    assert_eq!(
        press(&mut state, "h"),
        ["Top sources by sessions", "SOURCE  SESSIONS  PACKETS  BYTES  REFUSED", "", ""]
    );
    let expected = [
        "Top destinations by bytes; REFUSED covers the last 2.0s",
        "DESTINATION  SESSIONS  PACKETS  BYTES    REFUSED",
        "all          3         40       2.0 KiB  7",
        "192.0.2.5    3         40       2.0 KiB  7",
    ];
    assert_eq!(press(&mut state, "hb"), expected);
    assert_eq!(press(&mut state, "r")[0], "2 of 2 sessions, by rate");
}

#[test]
fn every_terminal_size_can_be_drawn() {
    // Fails if a row or column calculation underflows and panics in a small window.
    let mut state = populated_state(16, 50);
    state.apply_update(TopUpdate::Occupancy(Err("gone".to_owned())));
    for (width, height) in
        (0..60).step_by(7).flat_map(|w| (0..40).step_by(3).map(move |h| (w, h))).chain([(500, 200)])
    {
        let shown = screen_lines(&draw_to_terminal(&state, COLOR_OPTIONS, width, height));
        assert_eq!(shown.len(), if width == 0 { 0 } else { usize::from(height) }, "{width} x {height}");
    }
    render_screen_as_text(&state, BATCH_OPTIONS, 1);
    // An 80x24 terminal still shows sessions. If the nodes do not all fit, it shows the fullest ones.
    let shown = screen_lines(&draw_to_terminal(&state, MONOCHROME_OPTIONS, 80, 24)).join("\n");
    assert!(shown.contains("198.51.100.7") && shown.contains("fw-16") && shown.contains("(+10)"), "{shown}");
}

#[test]
fn text_output_has_no_height_limit() {
    // Fails if text output is truncated to a terminal height, which would hide nodes or sessions from
    // scripts.
    let mut state = populated_state(16, 50);
    let unanswered =
        UnansweredNode { node: "fw-17".to_owned(), node_id: 17, reason: "it is down".to_owned() };
    let occupancy = ClusterOccupancy { unanswered_nodes: vec![unanswered], ..sample_occupancy(16) };
    state.apply_update(TopUpdate::Occupancy(Ok(occupancy)));
    let text = render_screen_as_text(&state, BATCH_OPTIONS, 120);
    assert_eq!(text.matches("192.0.2.5:443 ").count(), 51, "{text}");
    assert!(text.contains("fw-16 ") && text.contains("fw-17 did not respond"), "{text}");
    assert!(!text.contains("q quit") && text.lines().all(|line| line.trim_end() == line), "{text}");
}

#[test]
fn exceeded_watermark_is_bold_without_color() {
    // Fails if only colour marks an exceeded watermark, which would be invisible with `NO_COLOR`.
    let mut state = populated_state(1, 1);
    state.occupancy.nodes[0].occupancy_percent = 90.0;
    for (options, color) in [(MONOCHROME_OPTIONS, Color::Reset), (COLOR_OPTIONS, Color::Red)] {
        let terminal = draw_to_terminal(&state, options, 100, 24);
        let buffer = terminal.backend().buffer();
        let row = (0..24).find(|y| buffer[(0, *y)].symbol() == "f").expect("the node's line");
        let cell = &buffer[(0, row)];
        assert_eq!((cell.fg, cell.modifier), (color, Modifier::BOLD));
        let colors = buffer.content().iter().filter(|c| c.fg != Color::Reset || c.bg != Color::Reset);
        assert_eq!(colors.count() > 0, options.use_color);
    }
}

#[test]
fn only_changed_cells_are_redrawn() {
    // Fails if columns shift on a refresh, which would resend the entire screen over a slow link.
    let mut state = populated_state(2, 20);
    let mut screen = draw_to_terminal(&state, MONOCHROME_OPTIONS, 100, 30);
    let before = screen.backend().buffer().clone();
    state.occupancy.nodes[0].used_slots = 601;
    screen.draw(|frame| draw_screen(&state, MONOCHROME_OPTIONS, frame.area(), frame.buffer_mut())).unwrap();
    assert_eq!(before.diff(screen.backend().buffer()).len(), 1);
}
