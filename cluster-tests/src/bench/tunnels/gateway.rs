//! The Tidegate side of the tunnel benchmarks: a node with a tunnel gateway, and its clients.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tidegate_gateway_net::client::{Change, Client, ClientConfig, Credentials, GatewayUrl};
use tidegate_gateway_net::gatekeeper::TunnelKind;
use tidegate_gateway_net::packets::InnerPackets;

use super::stand::{DEVICE, Program, Stand, until};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, GatewayKit, Lab, LabSpec, VIRTUAL_GROUP};
use crate::sys::{Stop, find_binary, read_file, write_file};

const URL: &str = "https://10.81.1.254";
const USER: &str = "ann";
const PASSWORD: &str = "sesame";
const GROUP: &str = r#"
[[auth_group]]
name = "staff"
pool = ["10.99.0.0/16"]
targets = ["10.81.2.0/24"]
full_tunnel = true
"#;
/// A policy fragment, to be followed by a CA certificate. Adding it restarts the gateway, which must then
/// request client certificates.
const OTHER_GROUP: &str = r#"
[[auth_group]]
name = "machines"
pool = ["10.97.0.0/16"]
targets = ["10.81.2.0/24"]
"#;

impl Stand {
    /// Starts a lab whose node runs the tunnel gateway.
    pub(super) fn ours(stop: &Stop) -> Result<Stand, LabError> {
        let name = format!("b{}-gateway", std::process::id());
        let kit = GatewayKit::new(&name)?;
        let spec = LabSpec { policy: Some(policy(&kit)), node_extra: kit.node_extra(), ..LabSpec::new(name) };
        let mut lab = Lab::up(spec, stop, |_| ())?;
        until("the gateway serves clients", stop, || Ok(lab.json(&["gateway", "show"])?["serves"] == true))?;
        let server = lab.daemon()?.process();
        Ok(Stand { programs: Vec::new(), stock: Vec::new(), kit, server, lab })
    }

    /// Connects the lab's client with a full tunnel, which carries all its traffic.
    pub(super) fn connect_ours(&mut self, stop: &Stop) -> Result<(), LabError> {
        let password = self.kit.file("password");
        write_file(&password, PASSWORD)?;
        let mut command = self.lab.client().command(find_binary("tidegate", "TIDEGATE_BIN")?);
        command.args(["tunnel", "connect", URL, "--app", "bench", "--full", "--interface", DEVICE]);
        command.args(["--user", USER, "--password-file"]).arg(password).arg("--ca").arg(self.kit.ca());
        self.programs.push(Program::start(command)?);
        until("our tunnel is up", stop, || Ok(self.tally("cached")? == 1))
    }

    /// Returns the number of tunnels (federations) in the given state. Uses the metrics, because listing
    /// thousands of tunnels would increase the daemon's memory use.
    pub(super) fn tally(&self, state: &str) -> Result<u64, LabError> {
        let count = self.lab.metrics()?.sum("tidegate_gateway_tunnels", &[("state", state)]);
        let unsaid =
            || LabError::Check(format!("the node's metrics do not say how many tunnels are {state}"));
        count.map(|count| count as u64).ok_or_else(unsaid)
    }

    /// Restarts the gateway through a policy change. All clients lose their tunnels and can reconnect with
    /// their tokens.
    pub(super) fn start_anew(&self) -> Result<(), LabError> {
        let ca = read_file(&self.kit.ca())?;
        let policy = format!("{}{OTHER_GROUP}ca = \"\"\"\n{ca}\"\"\"\n", policy(&self.kit));
        write_file(&self.lab.at(1).plan().policy, &policy)?;
        let reloaded = self.lab.tidegate(&["policy", "reload"])?;
        match reloaded.success {
            true => Ok(()),
            false => Err(LabError::Check(format!("policy reload: {}", reloaded.stderr))),
        }
    }

    /// Returns the configuration for client `number`, which has its own device name.
    pub(super) fn client_config(&self, number: u32) -> Result<ClientConfig, LabError> {
        let bad = |why: &dyn std::fmt::Display| LabError::Check(format!("a client of the gateway: {why}"));
        let ca = CertificateDer::from_pem_file(self.kit.ca()).map_err(|e| bad(&e))?;
        Ok(ClientConfig {
            gateway: URL.parse::<GatewayUrl>().map_err(|e| bad(&e))?,
            credentials: Credentials::Password { user: USER.into(), password: PASSWORD.into() },
            cas: Some(vec![ca]),
            app: Some("bench".into()),
            federation: None,
            device: Some(format!("device{number}")),
            kind: TunnelKind::Full,
            state: None,
            is_state_shared: false,
            dns: false,
        })
    }
}

fn policy(kit: &GatewayKit) -> String {
    let users = format!("{GROUP}{}", GatewayKit::user(USER, PASSWORD, "staff"));
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{}", kit.policy(&users))
}

/// Discards inner packets. These tunnels carry no traffic.
struct NoPackets;

impl InnerPackets for NoPackets {
    fn take(&mut self, _: &[u8]) {}
    fn flush(&mut self) {}
}

/// A client whose tunnel is up.
pub(super) struct Connected {
    client: Client,
    /// True if the client authenticated with a token instead of its password.
    pub(super) by_token: bool,
    /// The number of failed attempts before the tunnel came up.
    pub(super) failures: u32,
}

impl Connected {
    /// Starts a client and waits until its tunnel is up.
    pub(super) async fn start(config: ClientConfig) -> Result<Connected, LabError> {
        let client = Client::start(config, Box::new(NoPackets));
        let client = client.map_err(|e| LabError::Check(format!("a client does not start: {e}")))?;
        Connected { client, by_token: false, failures: 0 }.again().await
    }

    /// Waits until the client's next tunnel is up, however many attempts that takes.
    pub(super) async fn again(mut self) -> Result<Connected, LabError> {
        self.failures = 0;
        loop {
            match self.client.change().await {
                Some(Change::Up { by_token, .. }) => return Ok(Connected { by_token, ..self }),
                Some(Change::Waiting { .. }) => self.failures += 1,
                Some(Change::Lost { .. }) => {}
                Some(Change::Denied(why)) => {
                    return Err(LabError::Check(format!("a client gets no tunnel: {why}")));
                }
                None => return Err(LabError::Check("a client has ended".into())),
            }
        }
    }
}
