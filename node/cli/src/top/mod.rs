//! Implements `top`, a continuously updated display of the nodes, the top sessions and recent events.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `state` | Displayed data and rate calculation (no I/O) |
//! | `draw` | Rendering for a terminal or as plain text (no I/O) |
//! | `fit` | Fitting lines and tables to the terminal width (no I/O) |
//! | `event` | Event formatting |
//! | `hosts` | The top hosts view (no I/O) |
//! | `poll` | Queries to the daemon |
//! | `terminal` | Terminal setup and keys |

mod draw;
mod event;
mod fit;
mod hosts;
mod poll;
mod state;
mod terminal;

use super::output::{print, print_json, warn_unanswered_nodes, warn_unanswered_workers};
use super::{OutputFormat, TopArgs};
use crate::signals::ShutdownSignals;
use draw::RenderOptions;
use hosts::SessionGroupingAndSort;
use poll::SessionSelection;
use ratatui::crossterm::terminal::size;
use state::{KeyCommand, TopState, TopUpdate, command_for_key};
use std::io::IsTerminal;
use std::time::Duration;
use terminal::{FullScreenTerminal, TerminalInput};
use tidegate_api::SessionQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Capacity of the queue of updates that are waiting to be drawn.
const UPDATE_QUEUE_CAPACITY: usize = 64;
/// Default number of sessions in batch output.
const DEFAULT_BATCH_MODE_SESSIONS: u16 = 20;
/// Width of batch output if neither `COLUMNS` nor a terminal provides one. A width from either source is
/// clamped to `BATCH_MODE_WIDTH_RANGE`.
const DEFAULT_BATCH_MODE_WIDTH: u16 = 120;
const BATCH_MODE_WIDTH_RANGE: std::ops::RangeInclusive<u16> = 40..=1_000;
/// Nice increment (see nice(2)), so that packet processing has priority.
const NICE_INCREMENT: i32 = 10;

pub(super) async fn run(client: &ControlClient, output: OutputFormat, args: TopArgs) -> CommandResult {
    let is_json = output == OutputFormat::Json;
    if is_json && args.by.is_none() {
        return Err(CommandFailure::usage_error(
            "`top -o json` requires `--by`\n  help: for JSON output, use `tidegate top --by source -o json`, \
             `tidegate cluster occupancy -o json` or \
             `tidegate session list --sort bytes:desc --limit 20 -o json`",
        ));
    }
    if args.batch.is_none() && !is_json {
        terminal::require_terminal()?;
    }
    // Failing to lower the priority is harmless.
    let _ = rustix::process::nice(NICE_INCREMENT);
    let started_at = Instant::now();
    let mut state = TopState::new(args.sort, args.interval);
    let session_count = args.limit.unwrap_or_else(|| default_session_count(args.batch.is_some() || is_json));
    state.hosts_view =
        args.by.map(|group_by| SessionGroupingAndSort { group_by, sort_by: args.most.unwrap_or_default() });
    let selection = SessionSelection {
        filter: SessionQuery { local_table_only: args.local, ..args.filter },
        sort_order: args.sort,
        max_sessions: session_count,
        hosts_view: state.hosts_view,
    };
    if let Some(view) = state.hosts_view.filter(|_| is_json) {
        return print_hosts_json(client, &selection, view, args.interval, args.batch.unwrap_or(1)).await;
    }
    // If the first queries fail, exit with an error instead of opening the screen.
    state.apply_update(TopUpdate::Occupancy(Ok(poll::fetch_occupancy(client).await?)));
    poll::fetch_groups(client).await.map(|groups| state.apply_update(TopUpdate::Groups(groups)));
    state.apply_update(match selection.hosts_view {
        Some(view) => {
            TopUpdate::Hosts(Ok(poll::fetch_hosts(client, &selection, view, Duration::ZERO).await?))
        }
        None => {
            TopUpdate::Sessions(started_at.elapsed(), Ok(poll::fetch_sessions(client, &selection).await?))
        }
    });
    let (selection_tx, selection_rx) = watch::channel(selection);
    let (updates_tx, updates) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
    let polling = poll::run_pollers(client, args.interval, selection_rx, started_at, updates_tx);
    let display = async {
        match args.batch {
            Some(count) => run_batch_mode(state, count, session_count, updates).await,
            None => run_interactive(state, args.limit, selection_tx, updates).await,
        }
    };
    tokio::select! {
        exit = display => exit,
        () = async { polling.await; std::future::pending().await } => unreachable!("pending"),
    }
}

/// Prints `count` samples of the top hosts as JSON.
async fn print_hosts_json(
    client: &ControlClient,
    selection: &SessionSelection,
    view: SessionGroupingAndSort,
    interval: Duration,
    count: u32,
) -> CommandResult {
    let mut exit = Exit::Ok;
    for _ in 0..count {
        let hosts = poll::fetch_hosts(client, selection, view, interval).await?;
        print_json(&hosts)?;
        let nodes_exit =
            warn_unanswered_nodes(&hosts.unanswered_nodes, "the results above do not include that node");
        exit = exit.max(nodes_exit).max(warn_unanswered_workers(&hosts.unanswered_workers));
    }
    Ok(exit)
}

/// Returns the default number of sessions to fetch: the terminal height, or `DEFAULT_BATCH_MODE_SESSIONS` in batch mode or
/// if the height cannot be read.
fn default_session_count(is_batch: bool) -> u16 {
    let terminal_height = if is_batch { None } else { size().ok().map(|(_, height)| height) };
    terminal_height.unwrap_or(DEFAULT_BATCH_MODE_SESSIONS).max(1)
}

/// Prints `count` screens as plain text. `state` must already contain a first sample, because rates need two.
async fn run_batch_mode(
    mut state: TopState,
    count: u32,
    rows_max: u16,
    mut updates: mpsc::Receiver<TopUpdate>,
) -> CommandResult {
    let options = RenderOptions { use_color: false, is_interactive: false };
    let mut exit = Exit::Ok;
    for index in 0..count {
        let (mut has_occupancy, mut has_sessions) = (false, false);
        while !(has_occupancy && has_sessions) {
            let Some(next) = updates.recv().await else { return Ok(exit) };
            has_occupancy |= matches!(next, TopUpdate::Occupancy(_));
            has_sessions |= matches!(next, TopUpdate::Sessions(..) | TopUpdate::Hosts(_));
            state.apply_update(next);
        }
        // Sorting by rate fetches more sessions than are shown.
        state.rows.truncate(usize::from(rows_max));
        let separator = if index == 0 { "" } else { "\n" };
        print(&format!("{separator}{}", draw::render_screen_as_text(&state, options, batch_mode_width())))?;
        exit = exit.max(state.exit_code());
    }
    Ok(exit)
}

fn batch_mode_width() -> u16 {
    let env_columns = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let terminal_width =
        || std::io::stdout().is_terminal().then(|| size().ok()).flatten().map(|(width, _)| width);
    env_columns
        .or_else(terminal_width)
        .filter(|width| *width > 0)
        .unwrap_or(DEFAULT_BATCH_MODE_WIDTH)
        .clamp(*BATCH_MODE_WIDTH_RANGE.start(), *BATCH_MODE_WIDTH_RANGE.end())
}

/// Runs the full-screen display until the user quits.
async fn run_interactive(
    mut state: TopState,
    limit: Option<u16>,
    selection_tx: watch::Sender<SessionSelection>,
    mut updates: mpsc::Receiver<TopUpdate>,
) -> CommandResult {
    // Colour is disabled if `NO_COLOR` is set and not empty (https://no-color.org).
    let use_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let options = RenderOptions { use_color, is_interactive: true };
    let mut signals = ShutdownSignals::new()?;
    let mut screen = FullScreenTerminal::open()?;
    let mut input = terminal::spawn_input_reader();
    loop {
        // Draw on another thread, so that signals still end the program if the terminal stalls.
        let draw_task = tokio::task::spawn_blocking(move || {
            let draw_result =
                screen.draw(|frame| draw::draw_screen(&state, options, frame.area(), frame.buffer_mut()));
            draw_result.map(|()| (screen, state))
        });
        (screen, state) = match signals.join_unless_signalled(draw_task).await {
            Some(draw_result) => draw_result?,
            None => return Ok(Exit::Ok),
        };
        selection_tx.send_if_modified(|selection| {
            let max_sessions = limit.unwrap_or_else(|| default_session_count(false));
            let updated = SessionSelection {
                sort_order: state.sort_order,
                max_sessions,
                hosts_view: state.hosts_view,
                ..selection.clone()
            };
            let is_modified = *selection != updated;
            *selection = updated;
            is_modified
        });
        let mut changed = false;
        while !changed {
            tokio::select! {
                () = signals.wait() => return Ok(Exit::Ok),
                next = input.recv() => match next {
                    None | Some(TerminalInput::Quit) => return Ok(Exit::Ok),
                    Some(TerminalInput::Resized) => changed = true,
                    Some(TerminalInput::Key(key)) => match command_for_key(key) {
                        Some(KeyCommand::Quit) => return Ok(Exit::Ok),
                        Some(command) => {
                            state.apply_command(command);
                            changed = true;
                        }
                        None => {}
                    },
                },
                Some(next) = updates.recv() => changed = state.apply_update(next),
            }
            // Updates can pile up behind a slow terminal. Apply them all and draw only the final state.
            while let Ok(update) = updates.try_recv() {
                changed |= state.apply_update(update);
            }
        }
    }
}
