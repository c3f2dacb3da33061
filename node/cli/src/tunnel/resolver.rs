//! DNS servers behind the tunnel, set for as long as it runs: by systemd-resolved, or by resolvconf.

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

/// Where systemd-resolved is reached while it runs.
const RESOLVED: &str = "/run/systemd/resolve";

/// Who looks names up on this machine.
#[derive(Clone, Copy)]
enum Program {
    Resolved,
    Resolvconf,
}

/// What was set for one network device.
pub(super) struct Resolver {
    interface: String,
    set: Option<(Program, Vec<IpAddr>, Vec<String>)>,
}

impl Resolver {
    pub(super) fn new(interface: &str) -> Resolver {
        Resolver { interface: interface.to_owned(), set: None }
    }

    /// Names are looked up there from now on; as before if there is nothing to set.
    pub(super) fn set(&mut self, dns: &[IpAddr], search: &[String]) -> io::Result<()> {
        if self.set.as_ref().is_some_and(|(_, is, looks)| is == dns && looks == search) {
            return Ok(());
        }
        if dns.is_empty() {
            return self.restore();
        }
        let program = match Path::new(RESOLVED).exists() {
            true => Program::Resolved,
            false => Program::Resolvconf,
        };
        let servers: Vec<String> = dns.iter().map(ToString::to_string).collect();
        match program {
            Program::Resolved => {
                let interface = [self.interface.as_str()];
                let mut settings = settings(servers, search).into_iter();
                let set = settings
                    .try_for_each(|(verb, values)| run("resolvectl", &[verb], &interface, &values, ""));
                if let Err(why) = set {
                    // Not half of it: the first failure is the one to tell.
                    self.set = Some((program, Vec::new(), Vec::new()));
                    let _ = self.restore();
                    return Err(why);
                }
            }
            Program::Resolvconf => {
                let mut text: String = servers.iter().map(|it| format!("nameserver {it}\n")).collect();
                if !search.is_empty() {
                    text.push_str(&format!("search {}\n", search.join(" ")));
                }
                run("resolvconf", &["-a", &self.interface], &[], &[], &text)?;
            }
        }
        self.set = Some((program, dns.to_vec(), search.to_vec()));
        Ok(())
    }

    /// Names are looked up as before.
    pub(super) fn restore(&mut self) -> io::Result<()> {
        match self.set.take() {
            // It forgets a device that is gone; this one may go on.
            Some((Program::Resolved, ..)) => run("resolvectl", &["revert", &self.interface], &[], &[], ""),
            Some((Program::Resolvconf, ..)) => run("resolvconf", &["-d", &self.interface], &[], &[], ""),
            None => Ok(()),
        }
    }
}

/// What systemd-resolved is told of the device, by the verbs of `resolvectl`. First who is asked by default: the names of other
/// domains are nobody's business behind the tunnel, not for a moment.
fn settings(servers: Vec<String>, search: &[String]) -> [(&'static str, Vec<String>); 3] {
    // Without domains of its own the tunnel is asked for all names.
    let domains = if search.is_empty() { vec!["~.".to_owned()] } else { search.to_vec() };
    [("default-route", vec![search.is_empty().to_string()]), ("dns", servers), ("domain", domains)]
}

fn run(program: &str, verb: &[&str], device: &[&str], values: &[String], input: &str) -> io::Result<()> {
    let failed = |why: String| io::Error::other(format!("{program}: {why}"));
    let mut command = Command::new(program);
    command.args(verb).args(device).args(values).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.stderr(Stdio::piped()).spawn().map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => io::Error::other(
            "neither systemd-resolved nor resolvconf is on this machine: set the servers by hand",
        ),
        _ => failed(e.to_string()),
    })?;
    if let Some(mut stdin) = child.stdin.take() {
        // It may have ended already: its answer says why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let ended = child.wait_with_output()?;
    match ended.status.success() {
        true => Ok(()),
        false => Err(failed(String::from_utf8_lossy(&ended.stderr).trim().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Red when the servers behind a tunnel hear of names that are none of their domains', or of none where they have no domains.
    #[test]
    fn servers_are_asked_for_their_domains_only() {
        let told = |search: &[&str]| {
            let search: Vec<String> = search.iter().map(|it| (*it).to_owned()).collect();
            settings(vec!["10.0.3.53".to_owned()], &search)
                .map(|(verb, values)| format!("{verb} {}", values.join(" ")))
        };
        assert_eq!(told(&["corp.example"]), ["default-route false", "dns 10.0.3.53", "domain corp.example"]);
        assert_eq!(told(&[]), ["default-route true", "dns 10.0.3.53", "domain ~."]);
    }
}
