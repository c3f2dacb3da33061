//! A tunnel gateway in a lab: its certificate and key, the policy that has it, and hosts that reach the server by tunnels
//! alone.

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

/// Where clients reach the gateway: the group's addresses on the client's side.
const ADDRESSES: [&str; 2] = ["10.81.1.254", "fd81:1::254"];

/// The zone of tunnels, from which the server's side is reached.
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

/// What the members of a lab need to have a gateway. Its directory goes with it.
pub struct GatewayKit {
    directory: PathBuf,
    certificate: String,
    /// Of `[wireguard]`.
    pub keys: PeerKeys,
}

/// Where the files of that lab's gateway are.
pub(super) fn folder(lab: &str) -> PathBuf {
    std::env::temp_dir().join(format!("tg-{lab}-gateway"))
}

impl GatewayKit {
    /// Makes certificate and key for a lab of that name.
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

    /// Writes a file beside them that only its owner reads.
    pub fn secret(&self, name: &str, text: &str) -> Result<PathBuf, LabError> {
        let path = self.file(name);
        write_file(&path, text)?;
        match std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)) {
            Ok(()) => Ok(path),
            Err(source) => Err(LabError::File { action: "cannot write", path, source }),
        }
    }

    /// A file beside them.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// What clients trust.
    pub fn ca(&self) -> PathBuf {
        self.file("ca.pem")
    }

    /// For [`LabSpec::node_extra`](super::LabSpec::node_extra).
    pub fn node_extra(&self) -> String {
        format!("\n[gateway]\nkey = \"{}\"\n", self.file("key.pem").display())
    }

    /// The same for WireGuard alone.
    pub fn wireguard_node_extra(&self) -> String {
        format!("\n[gateway]\nwireguard_key = \"{}\"\n", self.file("wireguard.key").display())
    }

    /// What goes behind a policy with the lab's group: the rule that lets tunnels reach the server's side, and `[wireguard]`.
    /// More of its keys, and its peers, may follow.
    pub fn wireguard_policy(&self) -> String {
        format!(
            "{TUNNELS}[wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\n\
             pool = [\"10.98.0.0/16\", \"fd98::/64\"]\n",
            self.keys.public
        )
    }

    /// What goes behind a policy with the lab's group: the gateway, with these auth groups and users, and a rule that lets
    /// tunnels reach the server's side.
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

    /// A `[[user]]`. Its hash is a cheap one: labs are about other things than the cost of passwords.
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
    // It may have gone with its lab.
    if let Err(error) = std::fs::remove_dir_all(directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        eprintln!("cannot remove {}: {error}", directory.display());
    }
}

/// A host on the client's segment without any route: it reaches the gateway, and all else through a tunnel. Goes when it is
/// dropped.
pub struct Outsider(Netns);

impl Outsider {
    /// Its namespace.
    pub fn netns(&self) -> &Netns {
        &self.0
    }

    /// Makes it the router of a host of that name, which has `network`.2 and sends everything to `network`.1.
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
    /// Plugs a host of that name and number (from 20 on) into the client's segment.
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
