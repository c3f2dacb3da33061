//! Lab support for the VPN gateways: certificate, keys, policy fragments, and hosts that can reach the server
//! only through a tunnel.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use argon2::password_hash::{PasswordHasher, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use rcgen::{CertificateParams, KeyPair, SanType};

use super::Lab;
use super::wireguard::PeerKeys;
use crate::LabError;
use crate::sys::{Netns, write_file};

/// The gateway's addresses: the redundancy group's virtual addresses on the client's segment.
const ADDRESSES: [&str; 2] = ["10.81.1.254", "fd81:1::254"];

/// Policy fragment with the tunnel zone and a rule that permits traffic from that zone to the server's zone.
const TUNNELS: &str = r#"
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
pub struct GatewayKit {
    directory: PathBuf,
    certificate: String,
    /// The gateway's key pair for `[wireguard]`.
    pub keys: PeerKeys,
}

/// Returns the directory for the gateway files of `lab`.
pub(super) fn folder(lab: &str) -> PathBuf {
    std::env::temp_dir().join(format!("tg-{lab}-gateway"))
}

impl GatewayKit {
    /// Generates a self-signed certificate, its key and a WireGuard key for `lab`, and writes them to files.
    pub fn new(lab: &str) -> Result<GatewayKit, LabError> {
        let failed = |e: rcgen::Error| LabError::Check(format!("cannot make the gateway's certificate: {e}"));
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = CertificateParams::default();
        params.subject_alt_names =
            ADDRESSES.iter().filter_map(|text| text.parse::<IpAddr>().ok()).map(SanType::IpAddress).collect();
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        let directory = folder(lab);
        let io = |source| LabError::File { action: "cannot write", path: directory.clone(), source };
        std::fs::create_dir_all(&directory).map_err(io)?;
        let kit = GatewayKit { directory: directory.clone(), certificate, keys: PeerKeys::new()? };
        write_file(&kit.ca(), &kit.certificate)?;
        kit.secret("key.pem", &key.serialize_pem())?;
        kit.secret("wireguard.key", &kit.keys.private.reveal())?;
        Ok(kit)
    }

    /// Writes a file with mode 0600 into the kit's directory and returns its path.
    pub fn secret(&self, name: &str, text: &str) -> Result<PathBuf, LabError> {
        let path = self.file(name);
        write_file(&path, text)?;
        match std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)) {
            Ok(()) => Ok(path),
            Err(source) => Err(LabError::File { action: "cannot write", path, source }),
        }
    }

    /// Returns the path of `name` in the kit's directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the certificate that clients must trust.
    pub fn ca(&self) -> PathBuf {
        self.file("ca.pem")
    }

    /// Returns the tunnel gateway's configuration for [`LabSpec::node_extra`](super::LabSpec::node_extra).
    pub fn node_extra(&self) -> String {
        format!("\n[gateway]\nkey = \"{}\"\n", self.file("key.pem").display())
    }

    /// Like `node_extra`, but configures only WireGuard.
    pub fn wireguard_node_extra(&self) -> String {
        format!("\n[gateway]\nwireguard_key = \"{}\"\n", self.file("wireguard.key").display())
    }

    /// Returns text to append to a policy that has the lab's redundancy group: the tunnel zone and rule, and
    /// the `[wireguard]` table. The caller may append more keys of that table, and then peers.
    pub fn wireguard_policy(&self) -> String {
        format!(
            "{TUNNELS}[wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\n\
             pool = [\"10.98.0.0/16\", \"fd98::/64\"]\n",
            self.keys.public
        )
    }

    /// Returns text to append to a policy that has the lab's redundancy group: the tunnel zone and rule, the
    /// `[gateway]` table, and the given authentication groups and users.
    pub fn policy(&self, groups_and_users: &str) -> String {
        format!(
            r#"{TUNNELS}[gateway]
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
    pub fn user(name: &str, password: &str, group: &str) -> String {
        let params = Params::new(8, 1, 1, None).unwrap_or_default();
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let salt = SaltString::encode_b64(b"salt of the lab").ok();
        let hash =
            salt.and_then(|salt| Some(argon2.hash_password(password.as_bytes(), &salt).ok()?.to_string()));
        let hash = hash.unwrap_or_default();
        format!("\n[[user]]\nname = \"{name}\"\npassword = \"{hash}\"\ngroup = \"{group}\"\n")
    }
}

impl Drop for GatewayKit {
    fn drop(&mut self) {
        remove(&self.directory);
    }
}

fn remove(directory: &Path) {
    // The directory may already have been removed with the lab.
    if let Err(error) = std::fs::remove_dir_all(directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        eprintln!("cannot remove {}: {error}", directory.display());
    }
}

/// A host on the client's segment with no routes. It can reach the gateway directly, and everything else only
/// through a tunnel. Dropping it deletes its namespace.
pub struct Outsider(Netns);

impl Outsider {
    pub fn netns(&self) -> &Netns {
        &self.0
    }

    /// Creates a host called `name` behind this one, which becomes its router. The new host has the address
    /// `network`.2 and the default gateway `network`.1.
    pub fn with_host(&self, name: &str, network: &str) -> Result<Outsider, LabError> {
        let netns = Netns::new(format!("{}-{name}", self.0.name()));
        netns.create()?;
        let host = Outsider(netns);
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

impl Drop for Outsider {
    fn drop(&mut self) {
        if let Err(error) = self.0.delete() {
            eprintln!("cannot remove {}: {error}", self.0.name());
        }
    }
}

impl Lab {
    /// Attaches a new host to the client's segment. `number` is the host part of its addresses and must be at
    /// least 20.
    pub fn outsider(&self, name: &str, number: u8) -> Result<Outsider, LabError> {
        let (switch, netns) =
            (self.segment("outside")?, Netns::new(format!("{}-{name}", self.client().name())));
        netns.create()?;
        let host = Outsider(netns);
        let netns = host.netns();
        netns.ip("link set lo up")?;
        netns.set_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
        switch.ip(&format!("link add {name} type veth peer name eth0 netns {}", netns.name()))?;
        switch.ip(&format!("link set {name} master br0 up"))?;
        netns.ip(&format!("address add 10.81.1.{number}/24 dev eth0"))?;
        netns.ip(&format!("address add fd81:1::{number}/64 dev eth0 nodad"))?;
        netns.ip("link set eth0 up")?;
        Ok(host)
    }
}
