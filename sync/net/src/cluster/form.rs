//! Creates a cluster, joins one, or opens an existing member.
//!
//! The identity file is written last, and a directory without it is not a member yet. Files left by an
//! interrupted attempt are either reused (the key of a join request) or replaced.

use super::join::{self, Admission, Admitted};
use super::start::{self, Start};
use super::{Cluster, FoundingOptions, Join, MemberOpenError, Options, addresses};
use crate::files;
use crate::identity::{self, Directory, Identity};
use crate::member::checks;
use crate::member::shared::unix_ms;
use crate::pki::{Ca, CaCertificate, Credentials, Csr, NodeCertificate, NodeKey, Sealer};
use crate::store::RaftStore;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tidegate_sync::cluster::{ClusterId, ClusterState, Founding, Member, NodeId, Role, StoreId};
use tidegate_sync::format::Format;

/// The file with the member list received on joining, which is used until the Raft log provides one.
const MEMBERS: &str = "members.json";

/// Returns true if the directory belongs to a member, even if it is incomplete or unusable.
pub(crate) fn exists(path: &Path) -> bool {
    identity::MEMBERS_ONLY.iter().any(|name| path.join(name).exists())
}

fn text(error: impl std::fmt::Display) -> MemberOpenError {
    MemberOpenError::Identity(error.to_string())
}

/// Prepares the directory for a new member. Fails if it already has an identity.
fn fresh(path: &Path) -> Result<Directory, MemberOpenError> {
    let directory = Directory::create(path).map_err(text)?;
    match directory.identity() {
        Ok(Some(identity)) => Err(MemberOpenError::Member {
            path: path.to_owned(),
            cluster: identity.cluster_name,
            node: identity.node_name,
        }),
        Ok(None) => Ok(directory),
        Err(error) => Err(text(error)),
    }
}

pub(crate) fn load(path: &Path) -> Result<(Directory, Identity), MemberOpenError> {
    let none = || MemberOpenError::NoMember(path.to_owned());
    let directory = Directory::open(path).map_err(text)?.ok_or_else(none)?;
    let missing = || if exists(path) { text(directory.missing_identity()) } else { none() };
    let identity = directory.identity().map_err(text)?.ok_or_else(missing)?;
    directory.check_ca_key().map_err(text)?;
    Ok((directory, identity))
}

pub(crate) fn open_store(directory: &Directory, identity: &Identity) -> Result<RaftStore, MemberOpenError> {
    let path = directory.store_path();
    if !path.exists() {
        return Err(MemberOpenError::WipedStore(directory.path().to_owned()));
    }
    let store = RaftStore::open_file(&path).map_err(|e| MemberOpenError::Store(e.to_string()))?;
    match store.id() == identity.store {
        true => Ok(store),
        false => Err(MemberOpenError::WipedStore(directory.path().to_owned())),
    }
}

fn new_store(directory: &Directory, id: StoreId) -> Result<RaftStore, MemberOpenError> {
    let path = directory.store_path();
    if path.exists() {
        // An interrupted attempt left this store. There is no identity, so nothing depends on it.
        std::fs::remove_file(&path).map_err(text)?;
    }
    RaftStore::create_file(&path, id).map_err(|e| MemberOpenError::Store(e.to_string()))
}

pub(crate) async fn found(
    path: &Path,
    found: FoundingOptions,
    options: Options,
) -> Result<Cluster, MemberOpenError> {
    checks::check_name(&found.name).map_err(MemberOpenError::Invalid)?;
    checks::check_name(&found.node).map_err(MemberOpenError::Invalid)?;
    let directory = fresh(path)?;
    let mut addresses = found.addresses;
    let sockets = start::bind(&mut addresses, &options.listen, false)?;
    checks::check_addresses(&addresses).map_err(MemberOpenError::Invalid)?;
    let (cluster, node) = (ClusterId(rand::random()), NodeId(1));
    let ca = Ca::create(cluster, &found.name, options.clock.unix_s()).map_err(text)?;
    let key = NodeKey::generate().map_err(text)?;
    let csr = key.csr(&found.node).and_then(|csr| Csr::from_der(&csr)).map_err(text)?;
    let life_s = options.certificate_life.as_secs();
    let certificate = ca.issue(&csr, node, &found.node, options.clock.unix_s(), life_s).map_err(text)?;
    directory.write_ca(ca.certificate(), Some(&ca.key_pem())).map_err(text)?;
    directory.write_certificate(&certificate, &key).map_err(text)?;
    let sealer = Sealer::new(&ca.key_pem()).map_err(text)?;
    let mut store = new_store(&directory, StoreId(rand::random()))?;
    let state = ClusterState::founded(Founding {
        cluster,
        name: found.name.clone(),
        node: found.node.clone(),
        addresses: addresses.clone(),
        store: store.id(),
        key_sha256: key.sha256(),
        not_after_unix_s: certificate.not_after_unix_s(),
        by: crate::quic::hello::printable(&found.by, super::propose::BY_LONGEST),
        at_unix_ms: unix_ms(),
        policy: found.policy.map(|policy| (found.seal)(&sealer, &policy)),
    });
    let failed = |e: tidegate_sync::raft::StoreError| MemberOpenError::Store(e.to_string());
    tidegate_sync::raft::found(&mut store, &state, 1).map_err(failed)?;
    let identity = Identity {
        cluster,
        cluster_name: found.name,
        node,
        node_name: found.node,
        role: Role::Node,
        addresses,
        generation: state.generation,
        store: store.id(),
    };
    directory.write_identity(&identity).map_err(text)?;
    addresses::are_own(&directory, &identity, &options.listen);
    tracing::info!("created cluster {} with {} as its first node", identity.cluster_name, identity.node_name);
    start::start(Start { directory, identity, store, seed: Arc::new(state), sockets, options })
}

pub(crate) async fn join(path: &Path, join: &Join, options: Options) -> Result<Cluster, MemberOpenError> {
    checks::check_name(&join.node).map_err(MemberOpenError::Invalid)?;
    if join.token.role != join.role {
        let (token, node) = (join.token.role.name(), join.role.name());
        return Err(MemberOpenError::Invalid(format!(
            "role mismatch: the join token is for the role `{token}`, but this member has the role \
             `{node}`. Create a token with `tidegate cluster token create --role {node}`"
        )));
    }
    let directory = fresh(path)?;
    let mut addresses = join.addresses.clone();
    let sockets = start::bind(&mut addresses, &options.listen, false)?;
    checks::check_addresses(&addresses).map_err(MemberOpenError::Invalid)?;
    // Reuse the key and store ID of an interrupted attempt, which may have succeeded with only the response
    // lost.
    let pending = directory.begin_join(join.token.token).map_err(text)?;
    let csr = pending.key.csr(&join.node).map_err(text)?;
    let request = Admission {
        token: join.token.token,
        secret: join.token.secret,
        csr,
        name: join.node.clone(),
        addresses,
        store: pending.store,
        role: join.role,
    };
    let (ca, admitted) = join::ask(join, &request, &options.clock).await?;
    keep_admitted(&directory, ca, pending.key, &admitted)?;
    let store = new_store(&directory, pending.store)?;
    keep_members(&directory, &admitted.members)?;
    let identity = Identity {
        cluster: admitted.cluster,
        cluster_name: admitted.cluster_name,
        node: admitted.node,
        node_name: join.node.clone(),
        role: join.role,
        addresses: request.addresses,
        generation: admitted.generation,
        store: store.id(),
    };
    directory.write_identity(&identity).map_err(text)?;
    addresses::are_own(&directory, &identity, &options.listen);
    directory.end_join().map_err(text)?;
    tracing::info!("joined cluster {} as node {}", identity.cluster_name, identity.node);
    let seed = seed(&identity, admitted.members);
    start::start(Start { directory, identity, store, seed, sockets, options })
}

/// Validates and saves the credentials from a join response. The token authenticated the cluster, but the
/// responding member could still be faulty.
fn keep_admitted(
    directory: &Directory,
    ca: CaCertificate,
    key: NodeKey,
    admitted: &Admitted,
) -> Result<(), MemberOpenError> {
    let certificate = NodeCertificate::from_der(&admitted.certificate).map_err(text)?;
    let named = (certificate.cluster(), certificate.node(), ca.cluster());
    if named != (admitted.cluster, admitted.node, admitted.cluster) {
        return Err(text(
            "the join failed: the cluster returned a certificate with the wrong node ID or cluster ID",
        ));
    }
    directory.write_ca(&ca, admitted.ca_key.as_deref()).map_err(text)?;
    let Credentials { certificate, key, .. } = Credentials::new(certificate, key, ca).map_err(text)?;
    directory.write_certificate(&certificate, &key).map_err(text)
}

pub(crate) async fn open(path: &Path, options: Options) -> Result<Cluster, MemberOpenError> {
    let (directory, mut identity) = load(path)?;
    let store = open_store(&directory, &identity)?;
    addresses::settle(&directory, &mut identity, &options.listen);
    let sockets = start::bind(&mut identity.addresses, &options.listen, true)?;
    let seed = seed(&identity, read_members(&directory));
    start::start(Start { directory, identity, store, seed, sockets, options })
}

/// Builds the provisional state that a node uses until its Raft log provides one: the member list, and no
/// committed data. The cluster format is unknown, so the oldest one is assumed. With a newer format, the node
/// would reject members that run older releases and never receive the log.
fn seed(identity: &Identity, members: BTreeMap<NodeId, Member>) -> Arc<ClusterState> {
    let mut state = ClusterState::founded(Founding {
        cluster: identity.cluster,
        name: identity.cluster_name.clone(),
        node: identity.node_name.clone(),
        addresses: Vec::new(),
        store: identity.store,
        key_sha256: [0; 32],
        not_after_unix_s: 0,
        by: String::new(),
        at_unix_ms: 0,
        policy: None,
    });
    state.format = Format::FIRST;
    state.generation = identity.generation;
    state.members = members;
    state.audit.clear();
    Arc::new(state)
}

fn keep_members(directory: &Directory, members: &BTreeMap<NodeId, Member>) -> Result<(), MemberOpenError> {
    let bytes = serde_json::to_vec_pretty(members).map_err(text)?;
    files::write(&directory.path().join(MEMBERS), &bytes, 0o600).map_err(text)
}

/// Reads the saved member list. A missing or corrupt file yields an empty list, and the node then relies on
/// its Raft log.
fn read_members(directory: &Directory) -> BTreeMap<NodeId, Member> {
    let bytes = files::read(&directory.path().join(MEMBERS), false).ok().flatten().unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}
