//! Applies Raft log entries to the cluster state.

use super::command::{Command, Proposal};
use super::ids::NodeId;
use super::lists::{AddressLists, ListChange};
use super::member::{Member, Role};
use super::nat_ports::NatPortAssignments;
use super::outcome::{Outcome, ProposalRefusal};
use super::policy::RevisionAuditInfo;
use super::state::{
    AgeingHistoryEntry, AuditEntry, CaRotation, ClusterState, CurrentAgeingEpoch, TokenRecord,
};
use crate::format::Format;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::session::owner::NODES_MAX;

impl ClusterState {
    /// Applies the log entry at `index` and returns its outcome. A proposal that is among the last
    /// [`Self::RETAINED_PROPOSAL_OUTCOMES_MAX`] applied has no further effect and returns its original outcome.
    ///
    /// If the proposal accompanies a Raft membership change, the caller must make that change if and only if
    /// the outcome is not a refusal and [`ClusterState::proposal_outcome`] had no outcome for the proposal before this
    /// call.
    pub fn apply_proposal(&mut self, index: u64, proposal: &Proposal) -> Outcome {
        self.applied_index = index;
        if let Some(known) = self.outcomes.get(&proposal.id) {
            return known.clone();
        }
        let outcome = self.execute_command(proposal);
        // Since format 1, these commands are not audited. They are so frequent that they would push operator
        // actions out of the audit log.
        let is_unaudited = matches!(
            proposal.command,
            Command::SetAgeing { .. } | Command::RecordConfirmTimeLeft { .. } | Command::ChangeLists { .. }
        );
        if is_unaudited && self.format > Format::FIRST {
            self.record_outcome(proposal.id, outcome.clone());
            return outcome;
        }
        self.push_audit_entry(AuditEntry {
            raft_log_index: index,
            at_unix_ms: proposal.at_unix_ms,
            requested_by: proposal.requested_by.clone(),
            via_node: proposal.via_node,
            description: self.describe_for_audit(&proposal.command),
            outcome: match &outcome {
                Outcome::Refused(refusal) => format!("refused: {refusal}"),
                Outcome::ActiveRevision { number, unchanged: true } => {
                    format!("unchanged: revision {number}")
                }
                Outcome::ActiveRevision { number, unchanged: false } => format!("revision {number}"),
                Outcome::Admitted { node } => format!("node {node}"),
                Outcome::Done => "done".to_owned(),
            },
        });
        self.record_outcome(proposal.id, outcome.clone());
        outcome
    }

    /// Advances the applied index past an entry without a proposal, such as a new leader's empty entry or the
    /// end of a joint consensus change.
    pub fn skip_entry(&mut self, index: u64) {
        self.applied_index = index;
    }

    fn execute_command(&mut self, proposal: &Proposal) -> Outcome {
        let requester = RevisionAuditInfo {
            user: &proposal.requested_by,
            via_node: proposal.via_node,
            at_unix_ms: proposal.at_unix_ms,
        };
        let result = match &proposal.command {
            Command::ApplyPolicy { base_revision: base, text, confirm_timeout } => {
                return self.policy.apply_new_policy(*base, text, *confirm_timeout, &requester);
            }
            Command::ApplyCommentedPolicy { base_revision: base, text, confirm_timeout, comment } => {
                let outcome = self.policy.apply_new_policy(*base, text, *confirm_timeout, &requester);
                if let Outcome::ActiveRevision { number, unchanged: false } = outcome {
                    self.policy.set_comment(number, comment);
                }
                return outcome;
            }
            Command::ConfirmPolicy { revision } => return self.policy.confirm(*revision),
            Command::RollbackPolicy { base_revision: base, target_revision: to, confirm_timeout } => {
                return self.policy.rollback(*base, *to, *confirm_timeout, &requester);
            }
            Command::ExpirePolicy { revision } => return self.policy.expire_unconfirmed(*revision),
            Command::RecordConfirmTimeLeft { revision, left_ms } => {
                return self.policy.record_confirm_time_left(*revision, *left_ms);
            }
            Command::RedeemToken { .. } => {
                return self.redeem_token(proposal).unwrap_or_else(Outcome::Refused);
            }
            Command::CreateToken { token, secret_sha256, role, expires_unix_ms } => {
                self.prune_expired_tokens(proposal.at_unix_ms);
                let new_token = TokenRecord {
                    secret_sha256: *secret_sha256,
                    role: *role,
                    expires_unix_ms: *expires_unix_ms,
                    used_by_node_and_key_hash: None,
                };
                match self.tokens.contains_key(token) {
                    true => Err(ProposalRefusal::TokenExists(*token)),
                    false => {
                        self.tokens.insert(*token, new_token);
                        Ok(())
                    }
                }
            }
            Command::RevokeToken { token } => {
                self.tokens.remove(token).map(drop).ok_or(ProposalRefusal::UnknownToken)
            }
            Command::RemoveMember { node } => self.remove_member(*node),
            Command::SetVoters { voters } => self.set_voters(voters),
            Command::SetMemberAddresses { node, addresses } => {
                self.member_mut(*node).map(|m| m.addresses.clone_from(addresses))
            }
            Command::RecordCertificate {
                node,
                key_sha256,
                certificate_not_after_unix_s: not_after_unix_s,
            } => self.member_mut(*node).map(|m| {
                m.key_sha256 = *key_sha256;
                m.certificate_not_after_unix_s = *not_after_unix_s;
            }),
            Command::SetAgeing { epoch, is_aggressive: on, reason } => {
                self.set_aggressive_ageing(*epoch, *on, reason, &requester)
            }
            Command::RaiseFormat { format, newest_format_by_member: supported } => {
                self.raise_cluster_format(*format, supported)
            }
            Command::ReleasePortBlocks { node } => {
                self.nat_ports.complete_block_transfers_from(*node);
                Ok(())
            }
            Command::ChangeCa { ca_sha256, members_with_ca } => {
                match self.members.keys().all(|id| members_with_ca.contains(id)) {
                    true => {
                        let pending_members = self.members.keys().copied().collect();
                        self.ca_rotation = CaRotation { ca_sha256: *ca_sha256, pending_members };
                        // Existing join tokens contain the fingerprint of the old CA.
                        self.tokens.clear();
                        Ok(())
                    }
                    // A member joined after the new CA was distributed.
                    false => {
                        Err(ProposalRefusal::MembershipChanged { next_free_node_id: self.next_free_node_id })
                    }
                }
            }
            Command::ChangeLists { changes } => self.change_lists(changes, proposal.at_unix_ms),
            Command::MarkCaRotationDone { nodes } => {
                self.ca_rotation.pending_members.retain(|id| !nodes.contains(id));
                Ok(())
            }
        };
        result.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    fn change_lists(&mut self, changes: &[ListChange], unix_ms: u64) -> Result<(), ProposalRefusal> {
        let mut next: AddressLists = changes
            .iter()
            .try_fold(self.address_lists.clone(), |lists, it| lists.with_change(it, unix_ms, self.format))
            .map_err(ProposalRefusal::AddressListsFull)?;
        if self.format >= Format(7) {
            changes.iter().for_each(|change| next.change_indices.record(change, self.applied_index));
        } else {
            // A snapshot in an earlier format cannot store retired addresses, so members would diverge.
            next.retired_addresses = Default::default();
        }
        self.address_lists = next;
        Ok(())
    }

    fn set_aggressive_ageing(
        &mut self,
        epoch: u64,
        on: bool,
        reason: &str,
        requester: &RevisionAuditInfo<'_>,
    ) -> Result<(), ProposalRefusal> {
        let current_epoch = self.ageing.epoch;
        if epoch != current_epoch + 1 {
            return Err(ProposalRefusal::AgeingEpochConflict { proposed_epoch: epoch, current_epoch });
        }
        self.ageing = CurrentAgeingEpoch { epoch, is_aggressive: on, reason: reason.to_owned() };
        if self.format > Format::FIRST {
            let reason = reason.to_owned();
            let entry = AgeingHistoryEntry {
                epoch,
                is_aggressive: on,
                reason,
                proposing_node: requester.via_node,
                at_unix_ms: requester.at_unix_ms,
            };
            if self.ageing_history.len() == Self::AGEING_HISTORY_MAX {
                self.ageing_history.drop_front();
            }
            self.ageing_history.push_back(entry);
        }
        Ok(())
    }

    /// Raises the cluster format. Refuses if any member is not known to support `format`, for example a node
    /// that joined after the Raft leader checked. The leader then checks again.
    fn raise_cluster_format(
        &mut self,
        format: Format,
        supported: &BTreeMap<NodeId, Format>,
    ) -> Result<(), ProposalRefusal> {
        let is_supported_by = |id| supported.get(id).is_some_and(|newest| *newest >= format);
        if !self.members.keys().all(is_supported_by) {
            // The outcome is part of the stored state, so its variant must be one that every member knows.
            return Err(ProposalRefusal::MembershipChanged { next_free_node_id: self.next_free_node_id });
        }
        if self.format < Format(3) && format >= Format(3) {
            // No policy could use NAT before format 3, so no port is allocated yet.
            self.nat_ports = NatPortAssignments::distribute_blocks_round_robin(&self.firewall_nodes());
        }
        self.format = self.format.max(format);
        Ok(())
    }

    fn redeem_token(&mut self, proposal: &Proposal) -> Result<Outcome, ProposalRefusal> {
        let Command::RedeemToken { token: id, secret_sha256, key_sha256, node, name, addresses, store } =
            &proposal.command
        else {
            return Err(ProposalRefusal::UnknownToken);
        };
        let token = self.tokens.get_mut(id).ok_or(ProposalRefusal::UnknownToken)?;
        if token.secret_sha256 != *secret_sha256 {
            return Err(ProposalRefusal::WrongSecret);
        }
        if let Some((by, key)) = token.used_by_node_and_key_hash {
            // The joining node is retrying because the response was lost.
            if key == *key_sha256 && self.members.contains_key(&by) {
                return Ok(Outcome::Admitted { node: by });
            }
            let name = self.members.get(&by).map(|m| &m.name).or_else(|| self.removed_members.get(&by));
            return Err(ProposalRefusal::TokenUsed { by, name: name.cloned().unwrap_or_default() });
        }
        if proposal.at_unix_ms > token.expires_unix_ms {
            return Err(ProposalRefusal::TokenExpired);
        }
        if let Some((by, _)) = self.members.iter().find(|(_, m)| m.name == *name) {
            return Err(ProposalRefusal::NameTaken { name: name.clone(), by: *by });
        }
        let nodes = self.members.values().filter(|m| m.role == Role::Node).count();
        if token.role == Role::Node && nodes >= NODES_MAX && self.format > Format::FIRST {
            return Err(ProposalRefusal::TooManyNodes(nodes as u64));
        }
        let role = token.role;
        if *node != self.next_free_node_id {
            return Err(ProposalRefusal::MembershipChanged { next_free_node_id: self.next_free_node_id });
        }
        token.used_by_node_and_key_hash = Some((*node, *key_sha256));
        let member = Member {
            name: name.clone(),
            role: token.role,
            addresses: addresses.clone(),
            store: *store,
            key_sha256: *key_sha256,
            certificate_not_after_unix_s: 0,
            joined_unix_ms: proposal.at_unix_ms,
            voter: false,
        };
        self.members.insert(*node, member);
        if role == Role::Node {
            self.nat_ports.add_node(*node);
        }
        self.next_free_node_id = NodeId(node.0 + 1);
        Ok(Outcome::Admitted { node: *node })
    }

    fn remove_member(&mut self, node: NodeId) -> Result<(), ProposalRefusal> {
        let member = self.member_mut(node)?;
        let (voter, role) = (member.voter, member.role);
        if voter && self.voters().len() == 1 {
            return Err(ProposalRefusal::LastVoter(node));
        }
        let is_other_firewall_node = |(id, m): (&NodeId, &Member)| m.role == Role::Node && *id != node;
        if role == Role::Node && !self.members.iter().any(is_other_firewall_node) {
            return Err(ProposalRefusal::LastNode(node));
        }
        if let Some(member) = self.members.remove(&node) {
            self.removed_members.insert(node, member.name);
        }
        let remaining_nodes = self.firewall_nodes();
        self.nat_ports.remove_node(node, &remaining_nodes);
        self.ca_rotation.pending_members.remove(&node);
        Ok(())
    }

    fn set_voters(&mut self, voters: &BTreeSet<NodeId>) -> Result<(), ProposalRefusal> {
        if voters.is_empty() || voters.iter().any(|id| !self.members.contains_key(id)) {
            return Err(ProposalRefusal::InvalidVoterSet);
        }
        for (id, member) in &mut self.members {
            member.voter = voters.contains(id);
        }
        Ok(())
    }

    fn member_mut(&mut self, node: NodeId) -> Result<&mut Member, ProposalRefusal> {
        self.members.get_mut(&node).ok_or_else(|| ProposalRefusal::UnknownNode(node.to_string()))
    }

    /// Removes the tokens, used or not, that expired more than a day ago. Until then, a refusal can still
    /// name the node that used a token.
    fn prune_expired_tokens(&mut self, now_unix_ms: u64) {
        const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
        self.tokens.retain(|_, t| t.expires_unix_ms.saturating_add(DAY_MS) > now_unix_ms);
    }

    /// Returns the short description of a command for the audit log. It contains no secrets.
    pub fn describe_for_audit(&self, command: &Command) -> String {
        let node_label = |id: &NodeId| {
            let name = self.members.get(id).map(|m| &m.name).or_else(|| self.removed_members.get(id));
            name.map_or_else(|| format!("node {id}"), |name| format!("node {id} ({name})"))
        };
        match command {
            Command::CreateToken { token, role, .. } => {
                format!("create join token {token} for a {}", role.into_str())
            }
            Command::RevokeToken { token } => format!("revoke join token {token}"),
            Command::RedeemToken { token, name, .. } => format!("admit {name} by join token {token}"),
            Command::RemoveMember { node } => format!("remove {}", node_label(node)),
            Command::SetVoters { voters } => format!("let nodes {} vote", format_node_ids(voters)),
            Command::SetMemberAddresses { node, .. } => format!("new addresses of {}", node_label(node)),
            Command::RecordCertificate { node, .. } => format!("new certificate of {}", node_label(node)),
            Command::ApplyPolicy { confirm_timeout: None, .. }
            | Command::ApplyCommentedPolicy { confirm_timeout: None, .. } => "apply policy".to_owned(),
            Command::ApplyPolicy { confirm_timeout: Some(confirm_timeout), .. }
            | Command::ApplyCommentedPolicy { confirm_timeout: Some(confirm_timeout), .. } => {
                format!("apply policy, to be confirmed within {} s", confirm_timeout.remaining_ms / 1_000)
            }
            Command::ConfirmPolicy { revision } => format!("confirm policy revision {revision}"),
            Command::RollbackPolicy { target_revision: to, .. } => {
                format!("roll the policy back to revision {to}")
            }
            Command::ExpirePolicy { revision } => {
                format!("policy revision {revision} was not confirmed in time")
            }
            Command::RecordConfirmTimeLeft { revision, left_ms } => {
                format!("{left_ms} ms are left to confirm policy revision {revision}")
            }
            Command::SetAgeing { epoch, is_aggressive: on, reason } => {
                format!("ageing epoch {epoch} {}: {reason}", if *on { "on" } else { "off" })
            }
            Command::ChangeCa { .. } => "change the cluster's CA, and end all join tokens".to_owned(),
            Command::MarkCaRotationDone { nodes } => {
                format!("nodes {} are done with the old CA", format_node_ids(nodes))
            }
            Command::ChangeLists { .. } => "change address lists".to_owned(),
            Command::ReleasePortBlocks { node } => {
                format!("give ports of {} to who has joined", node_label(node))
            }
            Command::RaiseFormat { format, .. } => {
                format!("raise the cluster's format to {format}: every member speaks it")
            }
        }
    }
}

fn format_node_ids(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
