//! `top`: nodes, the first sessions of an order, and what happened last, again and again.
//!
//! | file | holds |
//! |---|---|
//! | `state` | what is known, and rates; pure |
//! | `draw` | the screen, of a terminal or as text; pure |
//! | `fit` | fits lines and tables to the terminal width; pure |
//! | `event` | what happened, as a line |
//! | `hosts` | top hosts: which are looked at, and their table; pure |
//! | `ask` | questions to the daemon |
//! | `terminal` | the terminal, keys, signals |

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

/// Answers that wait to be drawn.
const NEWS_MAX: usize = 64;
/// Sessions of a plain text, if not told otherwise.
const BATCH_SESSIONS: u16 = 20;
/// Width of a plain text, unless COLUMNS or a terminal says another one; and within which bounds.
const WIDTH: u16 = 120;
const WIDTHS: std::ops::RangeInclusive<u16> = 40..=1_000;
/// How much it yields to others (see nice(2)): packets come first.
const NICE: i32 = 10;

/// `top`.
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
    // If it is refused, nothing is lost.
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
    // What cannot be answered at all is an error, and no screen.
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

/// Prints so many looks at the top hosts.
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

/// Sessions that are shown.
fn room(is_batch: bool) -> u16 {
    let terminal = if is_batch { None } else { size().ok().map(|(_, height)| height) };
    terminal.unwrap_or(BATCH_SESSIONS).max(1)
}

/// Prints screens. The first look came before: rates need two.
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
        // More were looked at, to find the fastest.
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

/// Shows a screen until the operator has seen enough.
async fn interactive(
    mut state: TopState,
    limit: Option<u16>,
    wishes: watch::Sender<WantedSessions>,
    mut news: mpsc::Receiver<TopNews>,
) -> VerbResult {
    // https://no-color.org: set, and not empty.
    let color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let look = Look { color, terminal: true };
    let mut ends = EndSignals::new()?;
    let mut screen = Screen::open()?;
    let mut input = terminal::input();
    loop {
        // A line that stands still must not keep signals from ending this.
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
            // On a slow line much may have come meanwhile: only the newest is drawn.
            while let Ok(more) = news.try_recv() {
                changed |= state.take(more);
            }
        }
    }
}
