//! The Tidegate side of the tunnel benchmarks: a node with a tunnel gateway, and its clients.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tidegate_gateway_net::client::{ClientConfig, ClientEvent, Credentials, GatewayClient, GatewayUrl};
use tidegate_gateway_net::gatekeeper::TunnelKind;
use tidegate_gateway_net::packets::TunnelPacketSink;

use super::testbed::{ChildGuard, TUNNEL_IFNAME, TunnelTestbed, wait_until};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, GatewayCredentials, Lab, LabSpec, VIRTUAL_GROUP_TOML};
use crate::sys::{StopFlag, find_binary, read_file, write_file};

const GATEWAY_URL: &str = "https://10.81.1.254";
const USER: &str = "ann";
const PASSWORD: &str = "sesame";
const STAFF_GROUP_TOML: &str = r#"
[[auth_group]]
name = "staff"
pool = ["10.99.0.0/16"]
targets = ["10.81.2.0/24"]
full_tunnel = true
"#;
/// A policy fragment, to be followed by a CA certificate. Adding it restarts the gateway, which must then
/// request client certificates.
const CERTIFICATE_GROUP_TOML: &str = r#"
[[auth_group]]
name = "machines"
pool = ["10.97.0.0/16"]
targets = ["10.81.2.0/24"]
"#;

impl TunnelTestbed {
    /// Starts a lab whose node runs the tunnel gateway.
    pub(super) fn start_tidegate(stop: &StopFlag) -> Result<TunnelTestbed, LabError> {
        let name = format!("b{}-gateway", std::process::id());
        let credentials = GatewayCredentials::new(&name)?;
        let spec = LabSpec {
            policy: Some(gateway_policy(&credentials)),
            extra_node_config: credentials.tunnel_node_config(),
            ..LabSpec::new(name)
        };
        let mut lab = Lab::up(spec, stop, |_| ())?;
        wait_until("the gateway serves clients", stop, || Ok(lab.get("/v1/gateway")?["serves"] == true))?;
        let server_process = lab.daemon()?.process();
        Ok(TunnelTestbed { programs: Vec::new(), wireguard_go: Vec::new(), credentials, server_process, lab })
    }

    /// Connects the lab's client with a full tunnel, which carries all its traffic.
    pub(super) fn connect_tidegate_client(&mut self, stop: &StopFlag) -> Result<(), LabError> {
        let password_file = self.credentials.file_path("password");
        write_file(&password_file, PASSWORD)?;
        let mut command = self.lab.client().command(find_binary("tidegate", "TIDEGATE_BIN")?);
        command.args([
            "tunnel",
            "connect",
            GATEWAY_URL,
            "--app",
            "bench",
            "--full",
            "--interface",
            TUNNEL_IFNAME,
        ]);
        command
            .args(["--user", USER, "--password-file"])
            .arg(password_file)
            .arg("--ca")
            .arg(self.credentials.ca_path());
        self.programs.push(ChildGuard::start(command)?);
        wait_until("our tunnel is up", stop, || Ok(self.tunnel_count("cached")? == 1))
    }

    /// Returns the number of tunnels (federations) in the given state. Uses the metrics, because listing
    /// thousands of tunnels would increase the daemon's memory use.
    pub(super) fn tunnel_count(&self, state: &str) -> Result<u64, LabError> {
        let count = self.lab.metrics()?.sum("tidegate_gateway_tunnels", &[("state", state)]);
        let missing_metric =
            || LabError::CheckFailed(format!("the node's metrics do not say how many tunnels are {state}"));
        count.map(|count| count as u64).ok_or_else(missing_metric)
    }

    /// Restarts the gateway through a policy change. All clients lose their tunnels and can reconnect with
    /// their tokens.
    pub(super) fn restart_gateway(&self) -> Result<(), LabError> {
        let ca = read_file(&self.credentials.ca_path())?;
        let policy =
            format!("{}{CERTIFICATE_GROUP_TOML}ca = \"\"\"\n{ca}\"\"\"\n", gateway_policy(&self.credentials));
        write_file(&self.lab.member(1).plan().policy_path, &policy)?;
        let reloaded = self.lab.tidegate(&["policy", "reload"])?;
        match reloaded.success {
            true => Ok(()),
            false => Err(LabError::CheckFailed(format!("policy reload: {}", reloaded.stderr))),
        }
    }

    /// Returns the configuration for client `number`, which has its own device name.
    pub(super) fn client_config(&self, number: u32) -> Result<ClientConfig, LabError> {
        let config_error = |reason: &dyn std::fmt::Display| {
            LabError::CheckFailed(format!("a client of the gateway: {reason}"))
        };
        let ca = CertificateDer::from_pem_file(self.credentials.ca_path()).map_err(|e| config_error(&e))?;
        Ok(ClientConfig {
            gateway: GATEWAY_URL.parse::<GatewayUrl>().map_err(|e| config_error(&e))?,
            credentials: Credentials::Password { user: USER.into(), password: PASSWORD.into() },
            trusted_cas: Some(vec![ca]),
            app_name: Some("bench".into()),
            federation_name: None,
            device_name: Some(format!("device{number}")),
            kind: TunnelKind::Full,
            state_file: None,
            is_state_file_shared: false,
            wants_dns: false,
        })
    }
}

fn gateway_policy(credentials: &GatewayCredentials) -> String {
    let users = format!("{STAFF_GROUP_TOML}{}", GatewayCredentials::user_toml(USER, PASSWORD, "staff"));
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{}", credentials.tunnel_policy(&users))
}

/// Discards inner packets. These tunnels carry no traffic.
struct DiscardPackets;

impl TunnelPacketSink for DiscardPackets {
    fn deliver(&mut self, _: &[u8]) {}
    fn flush(&mut self) {}
}

/// A client whose tunnel is up.
pub(super) struct ConnectedClient {
    client: GatewayClient,
    /// True if the client authenticated with a token instead of its password.
    pub(super) used_token: bool,
    /// The number of failed attempts before the tunnel came up.
    pub(super) failed_attempts: u32,
}

impl ConnectedClient {
    /// Starts a client and waits until its tunnel is up.
    pub(super) async fn start(config: ClientConfig) -> Result<ConnectedClient, LabError> {
        let client = GatewayClient::start(config, Box::new(DiscardPackets));
        let client = client.map_err(|e| LabError::CheckFailed(format!("a client does not start: {e}")))?;
        ConnectedClient { client, used_token: false, failed_attempts: 0 }.wait_next_tunnel().await
    }

    /// Waits until the client's next tunnel is up, however many attempts that takes.
    pub(super) async fn wait_next_tunnel(mut self) -> Result<ConnectedClient, LabError> {
        self.failed_attempts = 0;
        loop {
            match self.client.next_event().await {
                Some(ClientEvent::Up { used_token, .. }) => {
                    return Ok(ConnectedClient { used_token, ..self });
                }
                Some(ClientEvent::Retrying { .. }) => self.failed_attempts += 1,
                Some(ClientEvent::Lost { .. }) => {}
                Some(ClientEvent::Fatal(reason)) => {
                    return Err(LabError::CheckFailed(format!("a client gets no tunnel: {reason}")));
                }
                None => return Err(LabError::CheckFailed("a client has ended".into())),
            }
        }
    }
}
