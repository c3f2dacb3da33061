use super::*;
use crate::top::event::TopEvent;
use crate::top::state::TopNews;
use crate::top::state::tests::{listed, session, state};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use std::time::Duration;
use tidegate_api::{
    AgeingShow, ClusterOccupancy, GroupAddress, GroupList, GroupShow, TotalOccupancy, UnansweredNode,
};

const TEXT: Look = Look { color: false, terminal: false };
const PLAIN: Look = Look { color: false, terminal: true };
const COLORED: Look = Look { color: true, terminal: true };

fn occupancy(nodes: u16) -> ClusterOccupancy {
    let node = |node_id| NodeOccupancy {
        node: format!("fw-{node_id}"),
        node_id,
        owned: 300,
        used: 600,
        capacity: 1_000,
        occupancy_percent: 60.0 + f64::from(node_id),
        growth_per_s: Some(12.0),
    };
    ClusterOccupancy {
        nodes: (1..=nodes).map(node).collect(),
        cluster: TotalOccupancy {
            sessions: 600,
            capacity: 1_000,
            occupancy_percent: 60.0,
            growth_per_s: Some(24.0),
        },
        high_watermark: 80,
        low_watermark: 70,
        ageing: AgeingShow::default(),
        history_percent: vec![10.0, 35.0, 60.0],
        history_step_s: 5,
        unanswered_nodes: Vec::new(),
    }
}

fn full(nodes: u16, sessions: usize) -> TopState {
    let mut state = state(TopOrder::Bytes);
    state.take(TopNews::Occupancy(Ok(occupancy(nodes))));
    let all = (0..sessions).map(|n| session(&format!("1-7-{n}"), 3_000_000 - n as u64, 61.0, Some(1_800.0)));
    state.take(TopNews::Sessions(Duration::from_secs(1), Ok(listed(all.collect()))));
    let text = "fw-1: tcp 198.51.100.7:50000 -> 192.0.2.5:443 began, outside/inside/web".to_owned();
    let address = |address: &str| GroupAddress { port: "outside".to_owned(), address: address.to_owned() };
    let group = GroupShow {
        addresses: vec![address("198.51.100.1"), address("192.0.2.1")],
        holder: Some("fw-2".to_owned()),
        ..GroupShow::default()
    };
    state.take(TopNews::Groups(GroupList { groups: vec![group] }));
    state.take(TopNews::Event(TopEvent {
        time: "2025-03-04T10:15:30.123Z".to_owned(),
        text,
        is_of_session: true,
    }));
    state
}

fn terminal(state: &TopState, look: Look, width: u16, height: u16) -> Terminal<TestBackend> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(state, look, frame.area(), frame.buffer_mut())).unwrap();
    terminal
}

fn lines(terminal: &Terminal<TestBackend>) -> Vec<String> {
    let buffer = terminal.backend().buffer();
    let cells = buffer.content().chunks(usize::from(buffer.area().width.max(1)));
    cells.map(|row| row.iter().map(|c| c.symbol()).collect::<String>().trim_end().to_owned()).collect()
}

#[test]
fn a_screen_shows_nodes_sessions_and_events() {
    // The golden text: what is left out, or stands in another place, shows here.
    let shown = lines(&terminal(&full(2, 2), PLAIN, 120, 18));
    let wanted = [
        "600 sessions, 60.0 % of 1000, +24/s   watermarks: high 80 %, low 70 %   ageing: normal",
        "▁▅█  the last 15.0s",
        "",
        "NODE     OCCUPANCY                         OWNED  USED  CAPACITY  GROWTH  ANSWERS FOR",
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
        "Last events, UTC",
        "03-04 10:15:30  fw-1: tcp 198.51.100.7:50000 -> 192.0.2.5:443 began, outside/inside/web",
        "r rate   b bytes   d duration   m remaining   h hosts   q quit",
    ];
    assert_eq!(shown, wanted);
}

#[test]
fn keys_lead_to_the_top_hosts_and_back() {
    // Red when a key does nothing, or the rows of one view stand under the title of another.
    use crate::top::state::wish;
    use tidegate_api::{Grouping, HostFigures, HostRow, Measure, TopHosts};
    let mut state = full(2, 2);
    let press = |state: &mut TopState, keys: &str| {
        keys.chars().filter_map(wish).for_each(|wish| state.grant(wish));
        lines(&terminal(state, PLAIN, 120, 18))[8..12].to_vec()
    };
    let figures = HostFigures { sessions: 3, packets: 40, bytes: 2_048, refused: 7 };
    let rows = vec![HostRow { name: "192.0.2.5".to_owned(), figures }];
    let (by, most) = (Grouping::Destination, Measure::Bytes);
    state.take(TopNews::Hosts(Ok(TopHosts {
        by,
        most,
        over_ms: 2_000,
        rows,
        total: figures,
        ..TopHosts::default()
    })));
    assert_eq!(
        press(&mut state, "h"),
        ["Most sessions, by source", "SOURCE  SESSIONS  PACKETS  BYTES  REFUSED", "", ""]
    );
    let wanted = [
        "Most bytes, by destination; refused: in the last 2.0s",
        "DESTINATION  SESSIONS  PACKETS  BYTES    REFUSED",
        "all          3         40       2.0 KiB  7",
        "192.0.2.5    3         40       2.0 KiB  7",
    ];
    assert_eq!(press(&mut state, "hb"), wanted);
    assert_eq!(press(&mut state, "r")[0], "2 of 2 sessions, by rate");
}

#[test]
fn every_size_of_a_terminal_can_be_drawn() {
    // Count lines or columns without a floor, and a small window is a panic.
    let mut state = full(16, 50);
    state.take(TopNews::Occupancy(Err("gone".to_owned())));
    for (width, height) in
        (0..60).step_by(7).flat_map(|w| (0..40).step_by(3).map(move |h| (w, h))).chain([(500, 200)])
    {
        let shown = lines(&terminal(&state, COLORED, width, height));
        assert_eq!(shown.len(), if width == 0 { 0 } else { usize::from(height) }, "{width} x {height}");
    }
    text(&state, TEXT, 1);
    // Sessions are there on the usual smallest one, and the fullest of too many nodes.
    let shown = lines(&terminal(&state, PLAIN, 80, 24)).join("\n");
    assert!(shown.contains("198.51.100.7") && shown.contains("fw-16") && shown.contains("(+10)"), "{shown}");
}

#[test]
fn a_text_is_as_long_as_what_it_shows() {
    // Cut it to some terminal's height, and a script misses nodes or sessions.
    let mut state = full(16, 50);
    let silent = UnansweredNode { node: "fw-17".to_owned(), node_id: 17, why: "it is down".to_owned() };
    let occupancy = ClusterOccupancy { unanswered_nodes: vec![silent], ..occupancy(16) };
    state.take(TopNews::Occupancy(Ok(occupancy)));
    let text = text(&state, TEXT, 120);
    assert_eq!(text.matches("192.0.2.5:443 ").count(), 51, "{text}");
    assert!(text.contains("fw-16 ") && text.contains("fw-17 does not answer"), "{text}");
    assert!(!text.contains("q quit") && text.lines().all(|line| line.trim_end() == line), "{text}");
}

#[test]
fn without_colors_what_matters_is_bold() {
    // Tell it by a color alone, and with NO_COLOR nobody sees that a watermark is passed.
    let mut state = full(1, 1);
    state.occupancy.nodes[0].occupancy_percent = 90.0;
    for (look, color) in [(PLAIN, Color::Reset), (COLORED, Color::Red)] {
        let terminal = terminal(&state, look, 100, 24);
        let buffer = terminal.backend().buffer();
        let row = (0..24).find(|y| buffer[(0, *y)].symbol() == "f").expect("the node's line");
        let cell = &buffer[(0, row)];
        assert_eq!((cell.fg, cell.modifier), (color, Modifier::BOLD));
        let colors = buffer.content().iter().filter(|c| c.fg != Color::Reset || c.bg != Color::Reset);
        assert_eq!(colors.count() > 0, look.color);
    }
}

#[test]
fn only_what_changed_is_sent_to_the_terminal() {
    // Columns that move with each look would send the whole screen over a slow line.
    let mut state = full(2, 20);
    let mut screen = terminal(&state, PLAIN, 100, 30);
    let before = screen.backend().buffer().clone();
    state.occupancy.nodes[0].used = 601;
    screen.draw(|frame| draw(&state, PLAIN, frame.area(), frame.buffer_mut())).unwrap();
    assert_eq!(before.diff(screen.backend().buffer()).len(), 1);
}
