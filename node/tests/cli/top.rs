//! Black-box tests of `tidegate top` against a fake daemon, in a pseudo-terminal and in batch mode.

use super::{file, text, tidegate};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A timeout that only guards against hangs.
const PATIENCE: Duration = Duration::from_secs(60);

/// The occupancy response of a cluster that is above its high watermark and has one node down.
const OCCUPANCY: &str = r#"{"nodes":[{"node":"fw-1","node_id":1,"owned":900,"used":900,"capacity":1000,
"occupancy_percent":90.0,"growth_per_s":0.0}],"cluster":{"sessions":900,"capacity":1000,"occupancy_percent":90.0,
"growth_per_s":0.0},"high_watermark":80,"low_watermark":60,"ageing":{"epoch":0,"aggressive":false,
"decided_by":"cluster","cause":null,"since":null},"history_percent":[90.0],"history_step_s":5,
"unanswered_nodes":[{"node":"fw-2","node_id":2,"why":"it is down"}]}"#;

/// A fake daemon that serves the requests of `top` and `events`.
pub(super) struct FakeDaemon {
    pub(super) socket: PathBuf,
    alive: Arc<()>,
}

impl FakeDaemon {
    pub(super) fn start(test: &str) -> FakeDaemon {
        let socket = file(test, "control.sock", "");
        std::fs::remove_file(&socket).unwrap();
        let listener = UnixListener::bind(&socket).unwrap();
        let alive = Arc::new(());
        let is_wanted = Arc::downgrade(&alive);
        std::thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| is_wanted.upgrade().is_some()) {
                std::thread::spawn(move || answer(stream.unwrap()));
            }
        });
        FakeDaemon { socket, alive }
    }

    /// Stops listening and removes the socket.
    fn end(self) {
        drop(self.alive);
        // Wake the accept loop so that it notices the shutdown.
        drop(UnixStream::connect(&self.socket));
        std::fs::remove_file(&self.socket).unwrap();
    }
}

fn answer(mut stream: UnixStream) {
    let mut request = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
    let first = request.next().unwrap_or_default();
    request.find(|line| line.is_empty());
    let path = first.split(' ').nth(1).unwrap_or_default();
    let body = match path.split('?').next() {
        Some("/v1/cluster/occupancy") => OCCUPANCY,
        Some("/v1/sessions") => "{\"end\":{\"listed\":0,\"matched\":0,\"unanswered_workers\":[]}}\n",
        Some("/v1/events") => super::events::EVENTS,
        Some("/v1/cluster/history") => "{\"current\":true,\"entries\":[]}",
        _ => "",
    };
    // Ignore write errors, because the client may already have disconnected.
    let _ = write!(
        stream,
        "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
}

/// A `top` process running in a pseudo-terminal.
struct Terminal {
    dir: PathBuf,
    script: Child,
    keys: ChildStdin,
}

impl Terminal {
    fn start(daemon: &FakeDaemon, environment: &[(&str, &str)]) -> Terminal {
        let dir = daemon.socket.parent().unwrap().to_owned();
        let program = env!("CARGO_BIN_EXE_tidegate");
        let top = format!("{program} --control {} top --interval 200ms", daemon.socket.display());
        let command = format!(
            "stty cols 120 rows 30; stty -g >before; sh -c 'echo $$ >pid; exec {top}' 2>said; echo $? >code; stty -g >after; echo >ended"
        );
        let mut script = Command::new("script")
            .args(["--quiet", "--flush", "--command", &command, "screen"])
            .current_dir(&dir)
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let keys = script.stdin.take().unwrap();
        Terminal { dir, script, keys }
    }

    fn read(&self, name: &str) -> String {
        text(&std::fs::read(self.dir.join(name)).unwrap_or_default())
    }

    /// Waits until `wanted` has been written to the terminal.
    fn shows(&self, wanted: &str) {
        wait(&format!("{wanted:?} on the screen"), || self.read("screen").contains(wanted));
    }

    fn press(&mut self, key: &str) {
        self.keys.write_all(key.as_bytes()).and_then(|()| self.keys.flush()).unwrap();
    }

    /// Waits for `top` to exit, asserts that the terminal state was restored, and returns the exit code.
    fn end(mut self) -> i32 {
        wait("the end", || self.dir.join("ended").exists());
        drop(self.keys);
        self.script.wait().unwrap();
        let read = |name: &str| text(&std::fs::read(self.dir.join(name)).unwrap());
        let (before, after, screen) = (read("before"), read("after"), read("screen"));
        assert!(!before.is_empty() && before == after, "{before}{after}{}", read("said"));
        // `top` must have left the alternate screen and made the cursor visible again.
        for (on, off) in [("\x1b[?1049l", "\x1b[?1049h"), ("\x1b[?25h", "\x1b[?25l")] {
            assert!(screen.rfind(on) > screen.rfind(off), "{on:?} comes last: {screen:?}");
        }
        let code = read("code").trim().parse().unwrap();
        std::fs::remove_dir_all(&self.dir).unwrap();
        code
    }
}

fn wait(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn signal(pid: &str) {
    let pid = rustix::process::Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
}

#[test]
fn however_it_ends_the_terminal_is_as_it_was() {
    // Fails if any exit path leaves the shell without echo or without a cursor.
    for how in ["q", "\x03", "\x1b", "SIGTERM"] {
        let daemon = FakeDaemon::start("top-end");
        let mut terminal = Terminal::start(&daemon, &[]);
        terminal.shows("quit");
        match how {
            "SIGTERM" => signal(&terminal.read("pid")),
            key => terminal.press(key),
        }
        assert_eq!(terminal.end(), 0, "{how:?}");
    }
}

#[test]
fn a_daemon_that_is_gone_is_said_on_the_screen_and_ends_nothing() {
    // Fails if `top` exits at the first error. An operator watching an upgrade would have to restart it for
    // each node.
    let daemon = FakeDaemon::start("top-gone");
    let mut terminal = Terminal::start(&daemon, &[]);
    // Only changed cells are sent to the terminal, so longer text arrives in fragments.
    terminal.shows("fw-2");
    daemon.end();
    terminal.shows("control.sock");
    terminal.press("q");
    assert_eq!(terminal.end(), 0);
}

#[test]
fn no_color_means_no_color() {
    // Fails if `NO_COLOR` is left to the terminal library, which emits resets that also clear bold text.
    for (environment, colored) in
        [(&[][..], true), (&[("NO_COLOR", "1")], false), (&[("NO_COLOR", "")], true)]
    {
        let daemon = FakeDaemon::start("top-color");
        let mut terminal = Terminal::start(&daemon, environment);
        terminal.shows("quit");
        let screen = terminal.read("screen");
        assert_eq!(screen.contains("\x1b[38;5;"), colored, "{environment:?}: {screen:?}");
        terminal.press("q");
        terminal.end();
    }
}

#[test]
fn a_batch_needs_no_terminal_and_says_what_is_missing_by_its_exit_code() {
    // Fails if the number of screens is wrong, the output contains escape codes, or the exit code is 0.
    let daemon = FakeDaemon::start("top-batch");
    let socket = daemon.socket.to_str().unwrap();
    let output = tidegate(&["--control", socket, "top", "--batch", "2", "--interval", "200ms"]);
    let shown = text(&output.stdout);
    assert_eq!(output.status.code(), Some(5), "{shown}{}", text(&output.stderr));
    assert_eq!(shown.matches("900 sessions, 90.0 % of 1000").count(), 2, "{shown}");
    assert!(shown.contains("fw-2 did not respond") && !shown.contains('\x1b'), "{shown}");
    std::fs::remove_dir_all(Path::new(socket).parent().unwrap()).unwrap();
}

#[test]
fn without_a_terminal_it_says_what_to_do() {
    // Fails if the interactive screen, with its escape codes, is written to a pipe.
    let output = tidegate(&["top"]);
    let said = text(&output.stderr);
    assert!(
        output.status.code() == Some(2) && said.contains("terminal") && said.contains("--batch"),
        "{said}"
    );
    for (arguments, says) in
        [(&["--interval", "1ms"][..], "200ms"), (&["-o", "json", "--batch", "1"], "requires `--by`")]
    {
        let output = tidegate(&[&["top"], arguments].concat());
        let said = text(&output.stderr);
        assert!(output.status.code() == Some(2) && said.contains(says), "{arguments:?}: {said}");
    }
}
