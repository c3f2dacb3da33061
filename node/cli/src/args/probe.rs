//! Command-line arguments of `probe`.

use super::policy::parse_duration;
use clap::{Args, Subcommand};
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;
use tidegate_probe::client::ServerAddress;
use tidegate_probe::{
    DEFAULT_PORT, MAX_FLOW_CHUNKS_PER_S, MAX_FLOWS_PER_PROTOCOL, MAX_NEW_CONNECTIONS_PER_S,
};

/// Subcommands of `probe`.
#[derive(Subcommand, Debug)]
pub enum ProbeCommand {
    /// Reply to probe clients over TCP and UDP until you press Ctrl-C.
    ///
    /// With -o json, prints the counters as one object per line.
    #[command(after_help = "\
Examples:
  tidegate probe server
  # Listen on both IPv4 and IPv6.
  tidegate probe server --listen '[::]:7600'
  # Count traffic to ports that the firewall should deny.
  tidegate probe server --denied 23 --denied 445")]
    Server {
        /// Address and port to listen on.
        #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:7600")]
        listen: SocketAddr,
        /// Port that the policy should deny (repeatable).
        ///
        /// Traffic that arrives on this port is counted and reported to the client.
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        denied: Vec<u16>,
    },
    /// Send test traffic to a probe server and report gaps, loss, resets and corruption.
    ///
    /// Waits until the server responds. On a terminal, the client shows a live view of the flows. Without a
    /// terminal, the client prints a line every five seconds and a line for each event. With -o json, these
    /// lines go to stderr and the final report goes to stdout.
    ///
    /// Exits with code 0 if there was no failure, and with code 3 if the server never responded. Exits with
    /// code 5 after any of these failures: a lost datagram, a broken connection, corrupted data, a stalled
    /// flow, or traffic that reached a denied port. The exit code is also 5 if the server was not given one
    /// of the --denied ports.
    ///
    /// `-o wide` shows all flows and columns. In JSON, `doubled` counts duplicated datagrams and `overtaken`
    /// counts reordered ones.
    #[command(after_help = "\
Examples:
  tidegate probe client 10.1.0.10
  tidegate probe client server.example:7600 --tcp 100 --udp 100 --for 1m
  tidegate probe client 10.1.0.10 --for 30s -o json | jq .gaps_ms
  # Fetch the report while the client is running.
  curl 'http://127.0.0.1:9478/v1/probe?since_ms=5000'")]
    Client(Box<ProbeClientArgs>),
}

/// Arguments of `probe client`.
#[derive(Args, Debug)]
pub struct ProbeClientArgs {
    /// Host name or address of the server (default port: 7600).
    ///
    /// To give a port with an IPv6 address, put the address in square brackets.
    #[arg(value_name = "SERVER[:PORT]", value_parser = parse_server)]
    pub server: ServerAddress,
    /// Number of TCP connections.
    ///
    /// The maximum is 1000.
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u16).range(..=i64::from(MAX_FLOWS_PER_PROTOCOL)))]
    pub tcp: u16,
    /// Number of UDP flows.
    ///
    /// The maximum is 1000.
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u16).range(..=i64::from(MAX_FLOWS_PER_PROTOCOL)))]
    pub udp: u16,
    /// Messages per second on each flow. A higher rate measures gaps in the traffic more precisely.
    ///
    /// The maximum is 1000.
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_FLOW_CHUNKS_PER_S)))]
    pub rate: u16,
    /// Short TCP connections to open per second [default: 10, or 0 with `--tcp 0`].
    ///
    /// The maximum is 100.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(..=i64::from(MAX_NEW_CONNECTIONS_PER_S)))]
    pub connect_rate: Option<u16>,
    /// Port that the policy should deny (repeatable). Give the server the same option.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub denied: Vec<u16>,
    /// Serve the report over HTTP at this address, without authentication. Use `none` to turn this off.
    ///
    /// `GET /v1/probe` returns the report, and `GET /livez` is a health check.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9478", value_parser = parse_report_address)]
    pub report: ReportAddress,
    /// Stop after this time, such as 30s or 5m. A plain number means seconds. By default, the client runs
    /// until Ctrl-C.
    ///
    /// Time spent waiting for the server counts.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    pub duration: Option<Duration>,
}

/// The address at which the probe serves its report, or `None` to serve no report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReportAddress(pub Option<SocketAddr>);

fn parse_report_address(text: &str) -> Result<ReportAddress, String> {
    match text {
        "none" => Ok(ReportAddress(None)),
        _ => text.parse().map(|address| ReportAddress(Some(address))).map_err(|_| {
            "expected an address and port, such as 127.0.0.1:9478, 0.0.0.0:9478 or [::1]:9478, or `none`"
                .to_owned()
        }),
    }
}

fn parse_server(text: &str) -> Result<ServerAddress, String> {
    let help = "expected a host name or address with an optional port (default 7600), such as \
                server.example, 10.1.0.10:7600 or [fd00::10]:7600";
    let server_address = |host: &str, port| match host.is_empty() || host.contains(['/', ' ', '[', ']']) {
        true => Err(help.to_owned()),
        false => Ok(ServerAddress { host: host.to_owned(), port }),
    };
    let parse_port = |text: &str| text.parse().ok().filter(|port| *port > 0).ok_or(help);
    if text.parse::<Ipv6Addr>().is_ok() {
        return server_address(text, DEFAULT_PORT);
    }
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        return match rest.strip_prefix(':') {
            Some(text) => server_address(host, parse_port(text)?),
            None if rest.is_empty() => server_address(host, DEFAULT_PORT),
            None => Err(help.to_owned()),
        };
    }
    match text.split_once(':') {
        Some((host, text)) => server_address(host, parse_port(text)?),
        None => server_address(text, DEFAULT_PORT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if an IPv4 address, IPv6 address or host name is parsed wrongly, or invalid input is accepted.
    #[test]
    fn server_accepts_host_names_and_addresses() {
        for (text, expected) in [
            ("fw", "fw:7600"),
            ("fw.example:99", "fw.example:99"),
            ("10.0.0.1", "10.0.0.1:7600"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("fd00::1", "[fd00::1]:7600"),
            ("[fd00::1]", "[fd00::1]:7600"),
            ("[fe80::1%eth0]:99", "[fe80::1%eth0]:99"),
        ] {
            assert_eq!(parse_server(text).map(|name| name.to_string()), Ok(expected.to_owned()), "{text}");
        }
        for text in
            ["", ":99", "fw:", "fw:0", "fw:70000", "fd00::1::2", "[fd00::1", "[fd00::1]99", "http://fw"]
        {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
