//! Implements `top`, a continuously updated display of the nodes, the top sessions and recent events.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `state` | Displayed data and rate calculation (no I/O) |
//! | `draw` | Rendering for a terminal or as plain text (no I/O) |
//! | `fit` | Fitting lines and tables to the terminal width (no I/O) |
//! | `event` | Event formatting |
//! | `hosts` | The top hosts view (no I/O) |
//! | `ask` | Queries to the daemon |
//! | `terminal` | Terminal setup, keys and signals |

mod ask;
mod draw;
mod event;
mod fit;
mod hosts;
mod state;
pub(super) mod terminal;

use super::output::{note_unanswered, print, print_json};
use super::session::note_nodes;
use super::{OutputFormat, TopArgs};
use ask::WantedSessions;
use draw::Look;
use hosts::HostsView;
use ratatui::crossterm::terminal::size;
use state::{TopNews, TopState, TopWish, wish};
use std::io::IsTerminal;
use std::time::Duration;
use terminal::{EndSignals, KeyInput, Screen};
use tidegate_api::SessionQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Capacity of the queue of updates that are waiting to be drawn.
const NEWS_MAX: usize = 64;
/// Default number of sessions in batch output.
const BATCH_SESSIONS: u16 = 20;
/// Width of batch output if neither `COLUMNS` nor a terminal provides one. A width from either source is
/// clamped to `WIDTHS`.
const WIDTH: u16 = 120;
const WIDTHS: std::ops::RangeInclusive<u16> = 40..=1_000;
/// Nice increment (see nice(2)), so that packet processing has priority.
const NICE: i32 = 10;

/// Runs `top`.
pub(super) async fn top(client: &ControlClient, output: OutputFormat, args: TopArgs) -> VerbResult {
    let is_json = output == OutputFormat::Json;
    if is_json && args.by.is_none() {
        return Err(VerbFailure::usage(
            "`top -o json` requires `--by`\n  help: for JSON output, use `tidegate top --by source -o json`, \
             `tidegate cluster occupancy -o json` or \
             `tidegate session list --sort bytes:desc --limit 20 -o json`",
        ));
    }
    if args.batch.is_none() && !is_json {
        terminal::check()?;
    }
    // Failing to lower the priority is harmless.
    let _ = rustix::process::nice(NICE);
    let began = Instant::now();
    let mut state = TopState::new(args.sort, args.interval);
    let sessions = args.limit.unwrap_or_else(|| room(args.batch.is_some() || is_json));
    state.view = args.by.map(|by| HostsView { by, most: args.most.unwrap_or_default() });
    let wanted = WantedSessions {
        filter: SessionQuery { local: args.local, ..args.filter },
        order: args.sort,
        count: sessions,
        view: state.view,
    };
    if let Some(view) = state.view.filter(|_| is_json) {
        return hosts_as_json(client, (&wanted, view), args.interval, args.batch.unwrap_or(1)).await;
    }
    // If the first queries fail, exit with an error instead of opening the screen.
    state.take(TopNews::Occupancy(Ok(ask::occupancy(client).await?)));
    ask::groups(client).await.map(|groups| state.take(TopNews::Groups(groups)));
    state.take(match wanted.view {
        Some(view) => TopNews::Hosts(Ok(ask::hosts(client, &wanted, view, Duration::ZERO).await?)),
        None => TopNews::Sessions(began.elapsed(), Ok(ask::sessions(client, &wanted).await?)),
    });
    let (wishes, wishing) = watch::channel(wanted);
    let (sender, news) = mpsc::channel(NEWS_MAX);
    let asking = ask::everything(client, args.interval, wishing, began, sender);
    let showing = async {
        match args.batch {
            Some(count) => batch(state, count, sessions, news).await,
            None => interactive(state, args.limit, wishes, news).await,
        }
    };
    tokio::select! {
        exit = showing => exit,
        () = async { asking.await; std::future::pending().await } => unreachable!("pending"),
    }
}

/// Prints `count` samples of the top hosts as JSON.
async fn hosts_as_json(
    client: &ControlClient,
    (wanted, view): (&WantedSessions, HostsView),
    interval: Duration,
    count: u32,
) -> VerbResult {
    let mut exit = Exit::Ok;
    for _ in 0..count {
        let found = ask::hosts(client, wanted, view, interval).await?;
        print_json(&found)?;
        let of_nodes = note_nodes(&found.unanswered_nodes, "the results above do not include that node");
        exit = exit.max(of_nodes).max(note_unanswered(&found.unanswered_workers));
    }
    Ok(exit)
}

/// Returns the default number of sessions to fetch: the terminal height, or `BATCH_SESSIONS` in batch mode or
/// if the height cannot be read.
fn room(is_batch: bool) -> u16 {
    let terminal = if is_batch { None } else { size().ok().map(|(_, height)| height) };
    terminal.unwrap_or(BATCH_SESSIONS).max(1)
}

/// Prints `count` screens as plain text. `state` must already contain a first sample, because rates need two.
async fn batch(mut state: TopState, count: u32, shown: u16, mut news: mpsc::Receiver<TopNews>) -> VerbResult {
    let look = Look { color: false, terminal: false };
    let mut exit = Exit::Ok;
    for number in 0..count {
        let (mut figures, mut sessions) = (false, false);
        while !(figures && sessions) {
            let Some(next) = news.recv().await else { return Ok(exit) };
            figures |= matches!(next, TopNews::Occupancy(_));
            sessions |= matches!(next, TopNews::Sessions(..) | TopNews::Hosts(_));
            state.take(next);
        }
        // Sorting by rate fetches more sessions than are shown.
        state.rows.truncate(usize::from(shown));
        let between = if number == 0 { "" } else { "\n" };
        print(&format!("{between}{}", draw::text(&state, look, width())))?;
        exit = exit.max(state.exit());
    }
    Ok(exit)
}

fn width() -> u16 {
    let told = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let terminal = || std::io::stdout().is_terminal().then(|| size().ok()).flatten().map(|(width, _)| width);
    told.or_else(terminal).filter(|width| *width > 0).unwrap_or(WIDTH).clamp(*WIDTHS.start(), *WIDTHS.end())
}

/// Runs the full-screen display until the user quits.
async fn interactive(
    mut state: TopState,
    limit: Option<u16>,
    wishes: watch::Sender<WantedSessions>,
    mut news: mpsc::Receiver<TopNews>,
) -> VerbResult {
    // Colour is disabled if `NO_COLOR` is set and not empty (https://no-color.org).
    let color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let look = Look { color, terminal: true };
    let mut ends = EndSignals::new()?;
    let mut screen = Screen::open()?;
    let mut input = terminal::input();
    loop {
        // Draw on another thread, so that signals still end the program if the terminal stalls.
        let drawing = tokio::task::spawn_blocking(move || {
            let drawn = screen.draw(|frame| draw::draw(&state, look, frame.area(), frame.buffer_mut()));
            drawn.map(|()| (screen, state))
        });
        (screen, state) = match ends.unless(drawing).await {
            Some(drawn) => drawn?,
            None => return Ok(Exit::Ok),
        };
        wishes.send_if_modified(|wanted| {
            let count = limit.unwrap_or_else(|| room(false));
            let now = WantedSessions { order: state.order, count, view: state.view, ..wanted.clone() };
            let is_new = *wanted != now;
            *wanted = now;
            is_new
        });
        let mut changed = false;
        while !changed {
            tokio::select! {
                () = ends.wait() => return Ok(Exit::Ok),
                next = input.recv() => match next {
                    None | Some(KeyInput::End) => return Ok(Exit::Ok),
                    Some(KeyInput::Resized) => changed = true,
                    Some(KeyInput::Key(key)) => match wish(key) {
                        Some(TopWish::Quit) => return Ok(Exit::Ok),
                        Some(wish) => {
                            state.grant(wish);
                            changed = true;
                        }
                        None => {}
                    },
                },
                Some(next) = news.recv() => changed = state.take(next),
            }
            // Updates can pile up behind a slow terminal. Apply them all and draw only the final state.
            while let Ok(more) = news.try_recv() {
                changed |= state.take(more);
            }
        }
    }
}
