//! Applies Raft log entries to the cluster state.

use super::command::{Command, Proposal};
use super::ids::NodeId;
use super::member::{Member, Role};
use super::nat_ports::NatPorts;
use super::outcome::{Outcome, ProposalRefusal};
use super::policy::Requester;
use super::state::{Ageing, AgeingTurn, AuditEntry, CaChange, ClusterState, Token};
use crate::format::Format;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::session::owner::NODES_MAX;

impl ClusterState {
    /// Applies the log entry at `index` and returns its outcome. A proposal that is among the last
    /// [`Self::ANSWERS`] applied has no further effect and returns its original outcome.
    ///
    /// If the proposal accompanies a Raft membership change, the caller must make that change if and only if
    /// the outcome is not a refusal and [`ClusterState::answer`] had no outcome for the proposal before this
    /// call.
    pub fn apply(&mut self, index: u64, proposal: &Proposal) -> Outcome {
        self.applied = index;
        if let Some(known) = self.answered.get(&proposal.id) {
            return known.clone();
        }
        let outcome = self.change(proposal);
        // Since format 1, these commands are not audited. They are so frequent that they would push operator
        // actions out of the audit log.
        let own_history = matches!(
            proposal.command,
            Command::SetAgeing { .. } | Command::CountTrial { .. } | Command::ChangeLists { .. }
        );
        if own_history && self.format > Format::FIRST {
            self.remember(proposal.id, outcome.clone());
            return outcome;
        }
        self.note(AuditEntry {
            index,
            at_unix_ms: proposal.at_unix_ms,
            by: proposal.by.clone(),
            via: proposal.via,
            what: self.describe(&proposal.command),
            outcome: match &outcome {
                Outcome::Refused(refusal) => format!("refused: {refusal}"),
                Outcome::Revision { number, unchanged: true } => format!("unchanged: revision {number}"),
                Outcome::Revision { number, unchanged: false } => format!("revision {number}"),
                Outcome::Admitted { node } => format!("node {node}"),
                Outcome::Done => "done".to_owned(),
            },
        });
        self.remember(proposal.id, outcome.clone());
        outcome
    }

    /// Advances the applied index past an entry without a proposal, such as a new leader's empty entry or the
    /// end of a joint consensus change.
    pub fn pass(&mut self, index: u64) {
        self.applied = index;
    }

    fn change(&mut self, proposal: &Proposal) -> Outcome {
        let asked = Requester { by: &proposal.by, via: proposal.via, at_unix_ms: proposal.at_unix_ms };
        let result = match &proposal.command {
            Command::ApplyPolicy { base, text, lease } => {
                return self.policy.apply(*base, text, *lease, &asked);
            }
            Command::ConfirmPolicy { revision } => return self.policy.confirm(*revision),
            Command::RollbackPolicy { base, to, lease } => {
                return self.policy.rollback(*base, *to, *lease, &asked);
            }
            Command::ExpirePolicy { revision } => return self.policy.expire(*revision),
            Command::CountTrial { revision, left_ms } => return self.policy.count_trial(*revision, *left_ms),
            Command::Redeem { .. } => return self.redeem(proposal).unwrap_or_else(Outcome::Refused),
            Command::CreateToken { token, secret_sha256, role, expires_unix_ms } => {
                self.forget_tokens(proposal.at_unix_ms);
                let new = Token {
                    secret_sha256: *secret_sha256,
                    role: *role,
                    expires_unix_ms: *expires_unix_ms,
                    used: None,
                };
                match self.tokens.contains_key(token) {
                    true => Err(ProposalRefusal::TokenExists(*token)),
                    false => {
                        self.tokens.insert(*token, new);
                        Ok(())
                    }
                }
            }
            Command::RevokeToken { token } => {
                self.tokens.remove(token).map(drop).ok_or(ProposalRefusal::UnknownToken)
            }
            Command::Remove { node } => self.remove(*node),
            Command::SetVoters { voters } => self.set_voters(voters),
            Command::Advertise { node, addresses } => {
                self.member_mut(*node).map(|m| m.addresses.clone_from(addresses))
            }
            Command::Certify { node, key_sha256, not_after_unix_s } => self.member_mut(*node).map(|m| {
                m.key_sha256 = *key_sha256;
                m.not_after_unix_s = *not_after_unix_s;
            }),
            Command::SetAgeing { epoch, on, reason } => self.set_ageing(*epoch, *on, reason, &asked),
            Command::RaiseFormat { format, spoken } => self.raise_format(*format, spoken),
            Command::LetPortsGo { node } => {
                self.nat_ports.let_go(*node);
                Ok(())
            }
            Command::ChangeCa { ca_sha256, holders } => {
                match self.members.keys().all(|id| holders.contains(id)) {
                    true => {
                        let waits_for = self.members.keys().copied().collect();
                        self.ca_change = CaChange { ca_sha256: *ca_sha256, waits_for };
                        // Existing join tokens contain the fingerprint of the old CA.
                        self.tokens.clear();
                        Ok(())
                    }
                    // A member joined after the new CA was distributed.
                    false => Err(ProposalRefusal::IdMoved { next: self.next_node }),
                }
            }
            Command::ChangeLists { changes } => {
                let next = changes
                    .iter()
                    .try_fold(self.lists.clone(), |lists, it| lists.after(it, proposal.at_unix_ms));
                next.map(|lists| self.lists = lists).map_err(ProposalRefusal::ListsFull)
            }
            Command::LeaveOldCa { nodes } => {
                self.ca_change.waits_for.retain(|id| !nodes.contains(id));
                Ok(())
            }
        };
        result.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    fn set_ageing(
        &mut self,
        epoch: u64,
        on: bool,
        reason: &str,
        asked: &Requester<'_>,
    ) -> Result<(), ProposalRefusal> {
        let now = self.ageing.epoch;
        if epoch != now + 1 {
            return Err(ProposalRefusal::EpochMoved { given: epoch, now });
        }
        self.ageing = Ageing { epoch, on, reason: reason.to_owned() };
        if self.format > Format::FIRST {
            let reason = reason.to_owned();
            let turn = AgeingTurn { epoch, on, reason, via: asked.via, at_unix_ms: asked.at_unix_ms };
            if self.ageing_turns.len() == Self::AGEING_TURNS {
                self.ageing_turns.drop_front();
            }
            self.ageing_turns.push_back(turn);
        }
        Ok(())
    }

    /// Raises the cluster format. Refuses if any member is not known to support `format`, for example a node
    /// that joined after the Raft leader checked. The leader then checks again.
    fn raise_format(
        &mut self,
        format: Format,
        spoken: &BTreeMap<NodeId, Format>,
    ) -> Result<(), ProposalRefusal> {
        let speaks = |id| spoken.get(id).is_some_and(|newest| *newest >= format);
        if !self.members.keys().all(speaks) {
            // Members running older releases may have to decode this refusal, so use a variant that they
            // know.
            return Err(ProposalRefusal::IdMoved { next: self.next_node });
        }
        if self.format < Format(3) && format >= Format(3) {
            // No policy could use NAT before format 3, so no port is allocated yet.
            self.nat_ports = NatPorts::among(&self.nodes());
        }
        self.format = self.format.max(format);
        Ok(())
    }

    fn redeem(&mut self, proposal: &Proposal) -> Result<Outcome, ProposalRefusal> {
        let Command::Redeem { token: id, secret_sha256, key_sha256, node, name, addresses, store } =
            &proposal.command
        else {
            return Err(ProposalRefusal::UnknownToken);
        };
        let token = self.tokens.get_mut(id).ok_or(ProposalRefusal::UnknownToken)?;
        if token.secret_sha256 != *secret_sha256 {
            return Err(ProposalRefusal::WrongSecret);
        }
        if let Some((by, key)) = token.used {
            // The joining node is retrying because the response was lost.
            if key == *key_sha256 && self.members.contains_key(&by) {
                return Ok(Outcome::Admitted { node: by });
            }
            let name = self.members.get(&by).map(|m| &m.name).or_else(|| self.removed.get(&by));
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
        if *node != self.next_node {
            return Err(ProposalRefusal::IdMoved { next: self.next_node });
        }
        token.used = Some((*node, *key_sha256));
        let member = Member {
            name: name.clone(),
            role: token.role,
            addresses: addresses.clone(),
            store: *store,
            key_sha256: *key_sha256,
            not_after_unix_s: 0,
            joined_unix_ms: proposal.at_unix_ms,
            voter: false,
        };
        self.members.insert(*node, member);
        if role == Role::Node {
            self.nat_ports.join(*node);
        }
        self.next_node = NodeId(node.0 + 1);
        Ok(Outcome::Admitted { node: *node })
    }

    fn remove(&mut self, node: NodeId) -> Result<(), ProposalRefusal> {
        let member = self.member_mut(node)?;
        let (voter, role) = (member.voter, member.role);
        if voter && self.voters().len() == 1 {
            return Err(ProposalRefusal::LastVoter(node));
        }
        let full = |(id, m): (&NodeId, &Member)| m.role == Role::Node && *id != node;
        if role == Role::Node && !self.members.iter().any(full) {
            return Err(ProposalRefusal::LastNode(node));
        }
        if let Some(member) = self.members.remove(&node) {
            self.removed.insert(node, member.name);
        }
        let left = self.nodes();
        self.nat_ports.leave(node, &left);
        self.ca_change.waits_for.remove(&node);
        Ok(())
    }

    fn set_voters(&mut self, voters: &BTreeSet<NodeId>) -> Result<(), ProposalRefusal> {
        if voters.is_empty() || voters.iter().any(|id| !self.members.contains_key(id)) {
            return Err(ProposalRefusal::BadVoters);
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
    fn forget_tokens(&mut self, now_unix_ms: u64) {
        const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
        self.tokens.retain(|_, t| t.expires_unix_ms.saturating_add(DAY_MS) > now_unix_ms);
    }

    /// Returns the short description of a command for the audit log. It contains no secrets.
    pub fn describe(&self, command: &Command) -> String {
        let called = |id: &NodeId| {
            let name = self.members.get(id).map(|m| &m.name).or_else(|| self.removed.get(id));
            name.map_or_else(|| format!("node {id}"), |name| format!("node {id} ({name})"))
        };
        match command {
            Command::CreateToken { token, role, .. } => {
                format!("create join token {token} for a {}", role.name())
            }
            Command::RevokeToken { token } => format!("revoke join token {token}"),
            Command::Redeem { token, name, .. } => format!("admit {name} by join token {token}"),
            Command::Remove { node } => format!("remove {}", called(node)),
            Command::SetVoters { voters } => format!("let nodes {} vote", numbers(voters)),
            Command::Advertise { node, .. } => format!("new addresses of {}", called(node)),
            Command::Certify { node, .. } => format!("new certificate of {}", called(node)),
            Command::ApplyPolicy { lease: None, .. } => "apply policy".to_owned(),
            Command::ApplyPolicy { lease: Some(lease), .. } => {
                format!("apply policy, to be confirmed within {} s", lease.within_ms / 1_000)
            }
            Command::ConfirmPolicy { revision } => format!("confirm policy revision {revision}"),
            Command::RollbackPolicy { to, .. } => format!("roll the policy back to revision {to}"),
            Command::ExpirePolicy { revision } => {
                format!("policy revision {revision} was not confirmed in time")
            }
            Command::CountTrial { revision, left_ms } => {
                format!("{left_ms} ms are left to confirm policy revision {revision}")
            }
            Command::SetAgeing { epoch, on, reason } => {
                format!("ageing epoch {epoch} {}: {reason}", if *on { "on" } else { "off" })
            }
            Command::ChangeCa { .. } => "change the cluster's CA, and end all join tokens".to_owned(),
            Command::LeaveOldCa { nodes } => {
                format!("nodes {} are done with the old CA", numbers(nodes))
            }
            Command::ChangeLists { .. } => "change address lists".to_owned(),
            Command::LetPortsGo { node } => format!("give ports of {} to who has joined", called(node)),
            Command::RaiseFormat { format, .. } => {
                format!("raise the cluster's format to {format}: every member speaks it")
            }
        }
    }
}

fn numbers(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
