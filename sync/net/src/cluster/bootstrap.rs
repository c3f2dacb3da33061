//! Creates a cluster, joins one, or opens an existing member.
//!
//! The identity file is written last, and a directory without it is not a member yet. Files left by an
//! interrupted attempt are either reused (the key of a join request) or replaced.

use super::join::{self, AdmissionGrant, AdmissionRequest};
use super::start::{self, MemberStartParams};
use super::{CreateOptions, JoinOptions, LocalClusterMember, MemberOpenError, MemberOptions, addresses};
use crate::files;
use crate::identity::{self, IdentityDirectory, MemberIdentity};
use crate::member::checks;
use crate::pki::{Ca, CaCertificate, Csr, NodeCertificate, NodeKey, SecretSealer, TlsCredentials};
use crate::store::RaftStore;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tidegate_sync::cluster::{BootstrapParams, ClusterId, ClusterState, Member, NodeId, Role, StoreId};
use tidegate_sync::format::Format;
use tidegate_util::unix_ms;

/// The file with the member list received on joining, which is used until the Raft log provides one.
const MEMBERS_FILE: &str = "members.json";

/// Returns true if the directory belongs to a member, even if it is incomplete or unusable.
pub(crate) fn is_member_directory(path: &Path) -> bool {
    identity::MEMBER_ONLY_FILES.iter().any(|name| path.join(name).exists())
}

fn identity_error(error: impl std::fmt::Display) -> MemberOpenError {
    MemberOpenError::Identity(error.to_string())
}

/// Prepares the directory for a new member. Fails if it already has an identity.
fn prepare_new_member_directory(path: &Path) -> Result<IdentityDirectory, MemberOpenError> {
    let directory = IdentityDirectory::create(path).map_err(identity_error)?;
    match directory.identity() {
        Ok(Some(identity)) => Err(MemberOpenError::AlreadyMember {
            path: path.to_owned(),
            cluster_name: identity.cluster_name,
            node_name: identity.node_name,
        }),
        Ok(None) => Ok(directory),
        Err(error) => Err(identity_error(error)),
    }
}

pub(crate) fn load_identity(path: &Path) -> Result<(IdentityDirectory, MemberIdentity), MemberOpenError> {
    let no_member_error = || MemberOpenError::NoIdentity(path.to_owned());
    let directory = IdentityDirectory::open(path).map_err(identity_error)?.ok_or_else(no_member_error)?;
    let missing_error = || {
        if is_member_directory(path) {
            identity_error(directory.missing_identity_error())
        } else {
            no_member_error()
        }
    };
    let identity = directory.identity().map_err(identity_error)?.ok_or_else(missing_error)?;
    directory.check_ca_key_permissions().map_err(identity_error)?;
    Ok((directory, identity))
}

pub(crate) fn open_store(
    directory: &IdentityDirectory,
    identity: &MemberIdentity,
) -> Result<RaftStore, MemberOpenError> {
    let path = directory.raft_store_path();
    if !path.exists() {
        return Err(MemberOpenError::WipedStore(directory.path().to_owned()));
    }
    let store = RaftStore::open_file(&path).map_err(|e| MemberOpenError::Store(e.to_string()))?;
    match store.id() == identity.store_id {
        true => Ok(store),
        false => Err(MemberOpenError::WipedStore(directory.path().to_owned())),
    }
}

fn create_store(directory: &IdentityDirectory, id: StoreId) -> Result<RaftStore, MemberOpenError> {
    let path = directory.raft_store_path();
    if path.exists() {
        // An interrupted attempt left this store. There is no identity, so nothing depends on it.
        std::fs::remove_file(&path).map_err(identity_error)?;
    }
    RaftStore::create_file(&path, id).map_err(|e| MemberOpenError::Store(e.to_string()))
}

pub(crate) async fn create_cluster(
    path: &Path,
    create_options: CreateOptions,
    options: MemberOptions,
) -> Result<LocalClusterMember, MemberOpenError> {
    checks::check_name(&create_options.name).map_err(MemberOpenError::Invalid)?;
    checks::check_name(&create_options.node_name).map_err(MemberOpenError::Invalid)?;
    let identity_directory = prepare_new_member_directory(path)?;
    let mut addresses = create_options.addresses;
    let sockets = start::bind_sockets(&mut addresses, &options.listen_addresses, false)?;
    checks::check_addresses(&addresses).map_err(MemberOpenError::Invalid)?;
    let (cluster_id, node_id) = (ClusterId(rand::random()), NodeId(1));
    let ca =
        Ca::create(cluster_id, &create_options.name, options.clock.now_unix_s()).map_err(identity_error)?;
    let key = NodeKey::generate().map_err(identity_error)?;
    let csr =
        key.csr(&create_options.node_name).and_then(|csr| Csr::from_der(&csr)).map_err(identity_error)?;
    let lifetime_s = options.certificate_lifetime.as_secs();
    let certificate = ca
        .issue(&csr, node_id, &create_options.node_name, options.clock.now_unix_s(), lifetime_s)
        .map_err(identity_error)?;
    identity_directory.write_ca(ca.certificate(), Some(&ca.key_pem())).map_err(identity_error)?;
    identity_directory.write_certificate(&certificate, &key).map_err(identity_error)?;
    let sealer = SecretSealer::new(&ca.key_pem()).map_err(identity_error)?;
    let mut store = create_store(&identity_directory, StoreId(rand::random()))?;
    let state = ClusterState::bootstrap(BootstrapParams {
        cluster: cluster_id,
        cluster_name: create_options.name.clone(),
        first_node_name: create_options.node_name.clone(),
        addresses: addresses.clone(),
        store: store.id(),
        key_sha256: key.public_key_sha256(),
        certificate_not_after_unix_s: certificate.not_after_unix_s(),
        created_by: crate::quic::hello::sanitize_for_log(
            &create_options.requesting_user,
            super::propose::MAX_REQUESTER_CHARS,
        ),
        at_unix_ms: unix_ms(),
        policy: create_options.policy.map(|policy| (create_options.seal_secrets)(&sealer, &policy)),
    });
    let store_error = |e: tidegate_sync::raft::StoreError| MemberOpenError::Store(e.to_string());
    tidegate_sync::raft::bootstrap_store(&mut store, &state, 1).map_err(store_error)?;
    let identity = MemberIdentity {
        cluster_id,
        cluster_name: create_options.name,
        node_id,
        node_name: create_options.node_name,
        role: Role::Node,
        addresses,
        recovery_generation: state.generation,
        store_id: store.id(),
    };
    identity_directory.write_identity(&identity).map_err(identity_error)?;
    addresses::detect_absence_of_nat(&identity_directory, &identity, &options.listen_addresses);
    tracing::info!("created cluster {} with {} as its first node", identity.cluster_name, identity.node_name);
    start::start_member(MemberStartParams {
        identity_directory,
        identity,
        store,
        initial_state: Arc::new(state),
        sockets,
        options,
    })
}

pub(crate) async fn join_cluster(
    path: &Path,
    join_options: &JoinOptions,
    options: MemberOptions,
) -> Result<LocalClusterMember, MemberOpenError> {
    checks::check_name(&join_options.node_name).map_err(MemberOpenError::Invalid)?;
    if join_options.token.role != join_options.role {
        let (token, node) = (join_options.token.role.into_str(), join_options.role.into_str());
        return Err(MemberOpenError::Invalid(format!(
            "role mismatch: the join token is for the role `{token}`, but this member has the role \
             `{node}`. Create a token with `tidegate cluster token create --role {node}`"
        )));
    }
    let identity_directory = prepare_new_member_directory(path)?;
    let mut addresses = join_options.addresses.clone();
    let sockets = start::bind_sockets(&mut addresses, &options.listen_addresses, false)?;
    checks::check_addresses(&addresses).map_err(MemberOpenError::Invalid)?;
    // Reuse the key and store ID of an interrupted attempt, which may have succeeded with only the response
    // lost.
    let pending =
        identity_directory.load_or_create_pending_join(join_options.token.token).map_err(identity_error)?;
    let csr = pending.private_key.csr(&join_options.node_name).map_err(identity_error)?;
    let request = AdmissionRequest {
        token: join_options.token.token,
        secret: join_options.token.secret,
        csr,
        name: join_options.node_name.clone(),
        addresses,
        store: pending.store_id,
        role: join_options.role,
    };
    let (ca, grant) = join::request_admission(join_options, &request, &options.clock).await?;
    save_credentials(&identity_directory, ca, pending.private_key, &grant)?;
    let store = create_store(&identity_directory, pending.store_id)?;
    save_members(&identity_directory, &grant.members)?;
    let identity = MemberIdentity {
        cluster_id: grant.cluster,
        cluster_name: grant.cluster_name,
        node_id: grant.node,
        node_name: join_options.node_name.clone(),
        role: join_options.role,
        addresses: request.addresses,
        recovery_generation: grant.cluster_generation,
        store_id: store.id(),
    };
    identity_directory.write_identity(&identity).map_err(identity_error)?;
    addresses::detect_absence_of_nat(&identity_directory, &identity, &options.listen_addresses);
    identity_directory.remove_pending_join().map_err(identity_error)?;
    tracing::info!("joined cluster {} as node {}", identity.cluster_name, identity.node_id);
    let initial_state = provisional_cluster_state(&identity, grant.members);
    start::start_member(MemberStartParams {
        identity_directory,
        identity,
        store,
        initial_state,
        sockets,
        options,
    })
}

/// Validates and saves the credentials from a join response. The token authenticated the cluster, but the
/// responding member could still be faulty.
fn save_credentials(
    directory: &IdentityDirectory,
    ca: CaCertificate,
    key: NodeKey,
    grant: &AdmissionGrant,
) -> Result<(), MemberOpenError> {
    let certificate = NodeCertificate::from_der(&grant.certificate).map_err(identity_error)?;
    let subject = (certificate.cluster(), certificate.node(), ca.cluster());
    if subject != (grant.cluster, grant.node, grant.cluster) {
        return Err(identity_error(
            "the join failed: the cluster returned a certificate with the wrong node ID or cluster ID",
        ));
    }
    directory.write_ca(&ca, grant.ca_private_keys_pem.as_deref()).map_err(identity_error)?;
    let TlsCredentials { certificate, key, .. } =
        TlsCredentials::new(certificate, key, ca).map_err(identity_error)?;
    directory.write_certificate(&certificate, &key).map_err(identity_error)
}

pub(crate) async fn open_existing_member(
    path: &Path,
    options: MemberOptions,
) -> Result<LocalClusterMember, MemberOpenError> {
    let (identity_directory, mut identity) = load_identity(path)?;
    let store = open_store(&identity_directory, &identity)?;
    addresses::update_advertised_addresses(&identity_directory, &mut identity, &options.listen_addresses);
    let sockets = start::bind_sockets(&mut identity.addresses, &options.listen_addresses, true)?;
    let initial_state = provisional_cluster_state(&identity, read_members(&identity_directory));
    start::start_member(MemberStartParams {
        identity_directory,
        identity,
        store,
        initial_state,
        sockets,
        options,
    })
}

/// Builds the provisional state that a node uses until its Raft log provides one: the member list, and no
/// committed data. The cluster format is unknown, so that of the previous release is assumed.
fn provisional_cluster_state(
    identity: &MemberIdentity,
    members: BTreeMap<NodeId, Member>,
) -> Arc<ClusterState> {
    let mut state = ClusterState::bootstrap(BootstrapParams {
        cluster: identity.cluster_id,
        cluster_name: identity.cluster_name.clone(),
        first_node_name: identity.node_name.clone(),
        addresses: Vec::new(),
        store: identity.store_id,
        key_sha256: [0; 32],
        certificate_not_after_unix_s: 0,
        created_by: String::new(),
        at_unix_ms: 0,
        policy: None,
    });
    state.format = Format::PREVIOUS;
    state.generation = identity.recovery_generation;
    state.members = members;
    state.audit.clear();
    Arc::new(state)
}

fn save_members(
    directory: &IdentityDirectory,
    members: &BTreeMap<NodeId, Member>,
) -> Result<(), MemberOpenError> {
    let bytes = serde_json::to_vec_pretty(members).map_err(identity_error)?;
    files::write_atomic(&directory.path().join(MEMBERS_FILE), &bytes, 0o600).map_err(identity_error)
}

/// Reads the saved member list. A missing or corrupt file yields an empty list, and the node then relies on
/// its Raft log.
fn read_members(directory: &IdentityDirectory) -> BTreeMap<NodeId, Member> {
    let bytes = files::read(&directory.path().join(MEMBERS_FILE), false).ok().flatten().unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}
