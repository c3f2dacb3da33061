//! Black-box tests of `tidegate top` against a fake daemon, in a pseudo-terminal and in batch mode.

use super::{run_tidegate, utf8_lossy};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A timeout that only guards against hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The occupancy response of a cluster that is above its high watermark and has one node down.
const OCCUPANCY_RESPONSE: &str = r#"{"nodes":[{"node":"fw-1","node_id":1,"owned":900,"used":900,"capacity":1000,
"occupancy_percent":90.0,"growth_per_s":0.0}],"cluster":{"sessions":900,"capacity":1000,"occupancy_percent":90.0,
"growth_per_s":0.0},"high_watermark":80,"low_watermark":60,"ageing":{"epoch":0,"aggressive":false,
"decided_by":"cluster","cause":null,"since":null,"idle_sessions_displaced":0},"history_percent":[90.0],"history_step_s":5,
"unanswered_nodes":[{"node":"fw-2","node_id":2,"why":"it is down"}]}"#;

/// A fake daemon that serves the requests of `top` and `events`.
pub(super) struct FakeDaemon {
    pub(super) socket: PathBuf,
    running_token: Arc<()>,
    _dir: TempDir,
}

impl FakeDaemon {
    pub(super) fn start(test_name: &str) -> FakeDaemon {
        let dir = TempDir::with_prefix(format!("tidegate-cli-{test_name}-")).unwrap();
        let socket = dir.path().join("control.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let running_token = Arc::new(());
        let weak_token = Arc::downgrade(&running_token);
        std::thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| weak_token.upgrade().is_some()) {
                std::thread::spawn(move || serve_request(stream.unwrap()));
            }
        });
        FakeDaemon { socket, running_token, _dir: dir }
    }

    /// Stops listening and removes the socket.
    fn stop(self) {
        drop(self.running_token);
        // Wake the accept loop so that it notices the shutdown.
        drop(UnixStream::connect(&self.socket));
    }
}

fn serve_request(mut stream: UnixStream) {
    let mut request = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
    let request_line = request.next().unwrap_or_default();
    request.find(|line| line.is_empty());
    let path = request_line.split(' ').nth(1).unwrap_or_default();
    let body = match path.split('?').next() {
        Some("/v1/cluster/occupancy") => OCCUPANCY_RESPONSE,
        Some("/v1/sessions") => {
            "{\"end\":{\"listed\":0,\"matched\":0,\"unanswered_workers\":[],\"unanswered_nodes\":[]}}\n"
        }
        Some("/v1/events") => super::events::EVENTS_RESPONSE,
        Some("/v1/cluster/history") => "{\"current\":true,\"entries\":[],\"ageing\":[]}",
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
struct TopTerminal {
    dir: TempDir,
    script_process: Child,
    keyboard: ChildStdin,
}

impl TopTerminal {
    fn start(daemon: &FakeDaemon, environment: &[(&str, &str)]) -> TopTerminal {
        let dir = tempfile::tempdir().unwrap();
        let program = crate::tidegate_binary();
        let top = format!("{program} --control {} top --interval 200ms", daemon.socket.display());
        let command = format!(
            "stty cols 120 rows 30; stty -g >before; sh -c 'echo $$ >pid; exec {top}' 2>said; echo $? >code; stty -g >after; echo >ended"
        );
        let mut script_process = Command::new("script")
            .args(["--quiet", "--flush", "--command", &command, "screen"])
            .current_dir(dir.path())
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let keyboard = script_process.stdin.take().unwrap();
        TopTerminal { dir, script_process, keyboard }
    }

    fn read_file(&self, name: &str) -> String {
        utf8_lossy(&std::fs::read(self.dir.path().join(name)).unwrap_or_default())
    }

    /// Waits until `expected` has been written to the terminal.
    fn wait_for_text(&self, expected: &str) {
        wait_until(&format!("{expected:?} on the screen"), || self.read_file("screen").contains(expected));
    }

    fn press(&mut self, key: &str) {
        self.keyboard.write_all(key.as_bytes()).and_then(|()| self.keyboard.flush()).unwrap();
    }

    /// Waits for `top` to exit, asserts that the terminal state was restored, and returns the exit code.
    fn wait_for_exit(mut self) -> i32 {
        wait_until("the end", || self.dir.path().join("ended").exists());
        drop(self.keyboard);
        self.script_process.wait().unwrap();
        let read = |name: &str| utf8_lossy(&std::fs::read(self.dir.path().join(name)).unwrap());
        let (before, after, screen) = (read("before"), read("after"), read("screen"));
        assert!(!before.is_empty() && before == after, "{before}{after}{}", read("said"));
        // `top` must have left the alternate screen and made the cursor visible again.
        for (on, off) in [("\x1b[?1049l", "\x1b[?1049h"), ("\x1b[?25h", "\x1b[?25l")] {
            assert!(screen.rfind(on) > screen.rfind(off), "{on:?} comes last: {screen:?}");
        }
        read("code").trim().parse().unwrap()
    }
}

fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < TEST_TIMEOUT, "{description}: not within {TEST_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn send_sigterm(pid: &str) {
    let pid = rustix::process::Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
}

#[test]
fn every_exit_path_restores_terminal() {
    // Fails if any exit path leaves the shell without echo or without a cursor.
    for exit_trigger in ["q", "\x03", "\x1b", "SIGTERM"] {
        let daemon = FakeDaemon::start("top-end");
        let mut terminal = TopTerminal::start(&daemon, &[]);
        terminal.wait_for_text("quit");
        match exit_trigger {
            "SIGTERM" => send_sigterm(&terminal.read_file("pid")),
            key => terminal.press(key),
        }
        assert_eq!(terminal.wait_for_exit(), 0, "{exit_trigger:?}");
    }
}

#[test]
fn lost_daemon_is_shown_without_exiting() {
    // Fails if `top` exits at the first error. An operator watching an upgrade would have to restart it for
    // each node.
    let daemon = FakeDaemon::start("top-gone");
    let mut terminal = TopTerminal::start(&daemon, &[]);
    // Only changed cells are sent to the terminal, so longer text arrives in fragments.
    terminal.wait_for_text("fw-2");
    daemon.stop();
    terminal.wait_for_text("control.sock");
    terminal.press("q");
    assert_eq!(terminal.wait_for_exit(), 0);
}

#[test]
fn no_color_variable_disables_colours() {
    // Fails if `NO_COLOR` is left to the terminal library, which emits resets that also clear bold text.
    for (environment, colored) in
        [(&[][..], true), (&[("NO_COLOR", "1")], false), (&[("NO_COLOR", "")], true)]
    {
        let daemon = FakeDaemon::start("top-color");
        let mut terminal = TopTerminal::start(&daemon, environment);
        terminal.wait_for_text("quit");
        let screen = terminal.read_file("screen");
        assert_eq!(screen.contains("\x1b[38;5;"), colored, "{environment:?}: {screen:?}");
        terminal.press("q");
        terminal.wait_for_exit();
    }
}

#[test]
fn batch_mode_exits_5_for_unresponsive_node() {
    // Fails if the number of screens is wrong, the output contains escape codes, or the exit code is 0.
    let daemon = FakeDaemon::start("top-batch");
    let socket = daemon.socket.to_str().unwrap();
    let output = run_tidegate(&["--control", socket, "top", "--batch", "2", "--interval", "200ms"]);
    let stdout = utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(5), "{stdout}{}", utf8_lossy(&output.stderr));
    assert_eq!(stdout.matches("900 sessions, 90.0 % of 1000").count(), 2, "{stdout}");
    assert!(stdout.contains("fw-2 did not respond") && !stdout.contains('\x1b'), "{stdout}");
}

#[test]
fn missing_terminal_and_bad_flags_print_advice() {
    // Fails if the interactive screen, with its escape codes, is written to a pipe.
    let output = run_tidegate(&["top"]);
    let stderr = utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(2) && stderr.contains("terminal") && stderr.contains("--batch"),
        "{stderr}"
    );
    for (arguments, expected) in
        [(&["--interval", "1ms"][..], "200ms"), (&["-o", "json", "--batch", "1"], "requires `--by`")]
    {
        let output = run_tidegate(&[&["top"], arguments].concat());
        let stderr = utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && stderr.contains(expected), "{arguments:?}: {stderr}");
    }
}
