//! Lab support for the VPN gateways: certificate, keys, policy fragments, and hosts that can reach the server
//! only through a tunnel.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use argon2::password_hash::{PasswordHasher, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use rcgen::{CertificateParams, KeyPair, SanType};

use super::Lab;
use super::plan::extra_host_netns_name;
use super::wireguard::PeerKeys;
use crate::LabError;
use crate::sys::{Netns, write_file};

/// The gateway's addresses: the redundancy group's virtual addresses on the client's segment.
const GATEWAY_ADDRESSES: [&str; 2] = ["10.81.1.254", "fd81:1::254"];

/// Policy fragment with the tunnel zone and a rule that permits traffic from that zone to the server's zone.
const TUNNEL_POLICY_TOML: &str = r#"
[[zone]]
name = "tunnel"

[[rule]]
name = "tunnels"
from = "tunnel"
to = "inside"
source = "any"
destination = "any"
application = "any"
action = "permit"

"#;

/// The certificate and keys that a lab's VPN gateway needs. Dropping the kit removes its directory.
pub struct GatewayCredentials {
    directory: PathBuf,
    certificate: String,
    /// The gateway's key pair for `[wireguard]`.
    pub wireguard_keys: PeerKeys,
}

/// Returns the directory for the gateway files of `lab_name`.
pub(super) fn credentials_dir(lab_name: &str) -> PathBuf {
    std::env::temp_dir().join(format!("tg-{lab_name}-gateway"))
}

impl GatewayCredentials {
    /// Generates a self-signed certificate, its key and a WireGuard key for `lab_name`, and writes them to files.
    pub fn new(lab_name: &str) -> Result<GatewayCredentials, LabError> {
        let certificate_error =
            |e: rcgen::Error| LabError::CheckFailed(format!("cannot make the gateway's certificate: {e}"));
        let key = KeyPair::generate().map_err(certificate_error)?;
        let mut params = CertificateParams::default();
        params.subject_alt_names = GATEWAY_ADDRESSES
            .iter()
            .filter_map(|text| text.parse::<IpAddr>().ok())
            .map(SanType::IpAddress)
            .collect();
        let certificate = params.self_signed(&key).map_err(certificate_error)?.pem();
        let directory = credentials_dir(lab_name);
        let io_error = |source| LabError::File { action: "cannot write", path: directory.clone(), source };
        std::fs::create_dir_all(&directory).map_err(io_error)?;
        let credentials = GatewayCredentials {
            directory: directory.clone(),
            certificate,
            wireguard_keys: PeerKeys::new()?,
        };
        write_file(&credentials.ca_path(), &credentials.certificate)?;
        credentials.write_secret("key.pem", &key.serialize_pem())?;
        credentials.write_secret("wireguard.key", &credentials.wireguard_keys.private.reveal_base64())?;
        Ok(credentials)
    }

    /// Writes a file with mode 0600 into the kit's directory and returns its path.
    pub fn write_secret(&self, name: &str, text: &str) -> Result<PathBuf, LabError> {
        let path = self.file_path(name);
        write_file(&path, text)?;
        match std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)) {
            Ok(()) => Ok(path),
            Err(source) => Err(LabError::File { action: "cannot write", path, source }),
        }
    }

    /// Returns the path of `name` in the kit's directory.
    pub fn file_path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the certificate that clients must trust.
    pub fn ca_path(&self) -> PathBuf {
        self.file_path("ca.pem")
    }

    /// Returns the tunnel gateway's configuration for [`LabSpec::extra_node_config`](super::LabSpec::extra_node_config).
    pub fn tunnel_node_config(&self) -> String {
        format!("\n[gateway]\nkey = \"{}\"\n", self.file_path("key.pem").display())
    }

    /// Like `tunnel_node_config`, but configures only WireGuard.
    pub fn wireguard_node_config(&self) -> String {
        format!("\n[gateway]\nwireguard_key = \"{}\"\n", self.file_path("wireguard.key").display())
    }

    /// Returns text to append to a policy that has the lab's redundancy group: the tunnel zone and rule, and
    /// the `[wireguard]` table. The caller may append more keys of that table, and then peers.
    pub fn wireguard_policy(&self) -> String {
        format!(
            "{TUNNEL_POLICY_TOML}[wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\n\
             pool = [\"10.98.0.0/16\", \"fd98::/64\"]\n",
            self.wireguard_keys.public
        )
    }

    /// Returns text to append to a policy that has the lab's redundancy group: the tunnel zone and rule, the
    /// `[gateway]` table, and the given authentication groups and users.
    pub fn tunnel_policy(&self, groups_and_users: &str) -> String {
        format!(
            r#"{TUNNEL_POLICY_TOML}[gateway]
group = 1
inside = "inside"
certificate = """
{}"""
{groups_and_users}"#,
            self.certificate
        )
    }

    /// Returns a `[[user]]` table. The password hash uses minimal Argon2 cost, because labs do not test
    /// hashing.
    pub fn user_toml(name: &str, password: &str, group: &str) -> String {
        let params = Params::new(8, 1, 1, None).unwrap_or_default();
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let salt = SaltString::encode_b64(b"salt of the lab").ok();
        let hash =
            salt.and_then(|salt| Some(argon2.hash_password(password.as_bytes(), &salt).ok()?.to_string()));
        let hash = hash.unwrap_or_default();
        format!("\n[[user]]\nname = \"{name}\"\npassword = \"{hash}\"\ngroup = \"{group}\"\n")
    }
}

impl Drop for GatewayCredentials {
    fn drop(&mut self) {
        remove_directory(&self.directory);
    }
}

fn remove_directory(directory: &Path) {
    // The directory may already have been removed with the lab.
    if let Err(error) = std::fs::remove_dir_all(directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        eprintln!("cannot remove {}: {error}", directory.display());
    }
}

/// A host on the client's segment with no routes. It can reach the gateway directly, and everything else only
/// through a tunnel. Dropping it deletes its namespace.
pub struct VpnClientHost(Netns);

impl VpnClientHost {
    pub fn netns(&self) -> &Netns {
        &self.0
    }

    /// Creates a host called `name` behind this one, which becomes its router. The new host has the address
    /// `network`.2 and the default gateway `network`.1.
    pub fn add_host_behind(&self, name: &str, network: &str) -> Result<VpnClientHost, LabError> {
        let netns = Netns::new(extra_host_netns_name(self.0.name(), name));
        netns.create()?;
        let host = VpnClientHost(netns);
        self.0.set_sysctl("net/ipv4/ip_forward", "1")?;
        self.0.ip(&format!("link add {name} type veth peer name eth0 netns {}", host.0.name()))?;
        for (netns, device, number) in [(&self.0, name, 1), (&host.0, "eth0", 2)] {
            netns.ip(&format!("address add {network}.{number}/24 dev {device}"))?;
            netns.ip(&format!("link set {device} up"))?;
        }
        host.0.ip("link set lo up")?;
        host.0.ip(&format!("route add default via {network}.1"))?;
        Ok(host)
    }
}

impl Drop for VpnClientHost {
    fn drop(&mut self) {
        if let Err(error) = self.0.delete() {
            eprintln!("cannot remove {}: {error}", self.0.name());
        }
    }
}

impl Lab {
    /// Attaches a new host to the client's segment. `number` is the host part of its addresses and must be at
    /// least 20.
    pub fn add_vpn_client_host(&self, name: &str, number: u8) -> Result<VpnClientHost, LabError> {
        self.add_host("outside", name, number)
    }

    pub(super) fn add_host(&self, segment: &str, name: &str, number: u8) -> Result<VpnClientHost, LabError> {
        let subnet: u8 = if segment == "outside" { 1 } else { 2 };
        let (switch, netns) =
            (self.segment(segment)?, Netns::new(extra_host_netns_name(self.client().name(), name)));
        netns.create()?;
        let host = VpnClientHost(netns);
        let netns = host.netns();
        netns.ip("link set lo up")?;
        netns.set_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
        switch.ip(&format!("link add {name} type veth peer name eth0 netns {}", netns.name()))?;
        switch.ip(&format!("link set {name} master br0 up"))?;
        netns.ip(&format!("address add 10.81.{subnet}.{number}/24 dev eth0"))?;
        netns.ip(&format!("address add fd81:{subnet}::{number}/64 dev eth0 nodad"))?;
        netns.ip("link set eth0 up")?;
        Ok(host)
    }
}
