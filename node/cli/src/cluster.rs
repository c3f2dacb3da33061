//! The `cluster` commands.

use super::ask::{confirm, gate};
use super::output::{duration, or_dash, print, print_facts, print_json, print_table, print_value, table};
use super::{ClusterVerb, OutputFormat, TokenVerb};
use std::io::Read;
use std::path::Path;
use std::time::Duration;
use tidegate_api::MemberRole;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    ClusterHistory, ClusterStatus, InitRequest, JoinRequest, Joined, MemberStatus, Members, NoChoice,
    RecoverRequest, Recovery, Removal, RemoveRequest, RevokeRequest, Rotated, Standing, StolenRemoval,
    StolenRequest, TokenCreated, TokenList, TokenRequest,
};

/// Maximum number of bytes read from a token file or stdin.
const TOKEN_BYTES_MAX: u64 = 64 * 1024;

pub(super) async fn ask(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    verb: ClusterVerb,
) -> VerbResult {
    match verb {
        ClusterVerb::Init { name, node, addresses } => {
            let request = InitRequest { name, node, addresses };
            let joined: Joined = client.ask(question::InitCluster, &request).await?;
            welcome(output, &joined, "created")
        }
        ClusterVerb::Join { token, node, addresses } => {
            let request = JoinRequest { token: read_token(&token)?, node, addresses };
            let joined: Joined = client.ask(question::JoinCluster, &request).await?;
            welcome(output, &joined, "joined")
        }
        ClusterVerb::Token(TokenVerb::Create { ttl, role }) => {
            create_token(client, output, ttl, role.name()).await
        }
        ClusterVerb::Token(TokenVerb::List) => list_tokens(client, output).await,
        ClusterVerb::Token(TokenVerb::Revoke { id }) => {
            let NoChoice {} = client.ask(question::RevokeToken, &RevokeRequest { id }).await?;
            print_value(output, &NoChoice {}, |_| "token revoked\n".to_owned())?;
            Ok(Exit::Ok)
        }
        ClusterVerb::Status => status(client, output).await,
        ClusterVerb::Members => members(client, output).await,
        ClusterVerb::Switchover { group, to } => super::groups::switchover(client, output, group, to).await,
        ClusterVerb::Failover { group, to } => super::groups::failover(client, output, yes, group, to).await,
        ClusterVerb::Impact { node } => super::impact::impact(client, output, node).await,
        ClusterVerb::Occupancy => super::occupancy::occupancy(client, output).await,
        ClusterVerb::History { ageing } => history(client, output, ageing).await,
        ClusterVerb::Remove { node, stolen: false } => remove(client, output, yes, node).await,
        ClusterVerb::Remove { node, stolen: true } => remove_stolen(client, output, yes, node).await,
        ClusterVerb::Rotate => rotate(client, output).await,
        ClusterVerb::Recover { force: _ } => recover(client, output, yes).await,
        ClusterVerb::Reissue { .. } => unreachable!("handled without a daemon"),
    }
}

/// Returns the join token from `given`, which is the token itself, a file name, or `-` for stdin.
fn read_token(given: &str) -> Result<String, VerbFailure> {
    let failed = |what: &str, e: std::io::Error| {
        VerbFailure::usage(format!(
            "cannot read the token from {what}: {e}\n  \
             help: create a token with `tidegate cluster token create`"
        ))
    };
    let mut text = String::new();
    if given == "-" {
        let read = std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text);
        read.map_err(|e| failed("stdin", e))?;
    } else if Path::new(given).exists() {
        let file = std::fs::File::open(given).map_err(|e| failed(given, e))?;
        file.take(TOKEN_BYTES_MAX).read_to_string(&mut text).map_err(|e| failed(given, e))?;
    } else {
        text.push_str(given);
    }
    // Ignore text around the token, such as an SSH banner.
    let token = text.split_whitespace().find(|word| word.starts_with("tidegate-join-"));
    Ok(token.map_or_else(|| text.trim().to_owned(), str::to_owned))
}

fn welcome(output: OutputFormat, joined: &Joined, how: &str) -> VerbResult {
    print_value(output, joined, |Joined { cluster, node_id, node, role, policy_revision, .. }| {
        let policy = policy_revision.map_or(String::new(), |r| format!(", policy revision {r}"));
        format!("{how} cluster {cluster} as {node} (ID {node_id}, role {role}){policy}\n")
    })?;
    Ok(Exit::Ok)
}

async fn create_token(client: &ControlClient, output: OutputFormat, ttl: Duration, role: &str) -> VerbResult {
    let request = TokenRequest { ttl_ms: ttl.as_millis() as u64, role: role.into() };
    let created: TokenCreated = client.ask(question::CreateToken, &request).await?;
    match output {
        OutputFormat::Json => print_json(&created)?,
        _ => {
            print(&format!("{}\n", created.token))?;
            eprintln!(
                "this token lets one {} join the cluster, and is valid until {} (token ID {})",
                created.role, created.expires_at, created.id
            );
        }
    }
    Ok(Exit::Ok)
}

async fn list_tokens(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let list: TokenList = client.get(question::Tokens).await?;
    print_value(output, &list, |list| {
        table(
            &["ID", "ROLE", "STATE", "EXPIRES", "USED BY"],
            list.tokens.iter().map(|t| {
                vec![
                    t.id.clone(),
                    t.role.to_string(),
                    t.state.clone(),
                    t.expires_at.clone(),
                    or_dash(t.used_by.as_deref()),
                ]
            }),
        )
    })?;
    note_old(list.current);
    Ok(Exit::Ok)
}

/// Warns on stderr that the output may be stale if `current` is false, which means that there is no quorum.
pub(super) fn note_old(current: bool) {
    if !current {
        eprintln!(
            "tidegate: the cluster has no quorum, so this output may be out of date. It shows the last \
             cluster state that the local node received (see `tidegate cluster status`)"
        );
    }
}

/// Returns the labelled cluster lines of `status -o wide` and `cluster status`.
pub(super) fn facts(s: &ClusterStatus) -> Vec<(&'static str, String)> {
    let p = &s.policy;
    let leader = s.leader.as_deref().unwrap_or("none");
    let revision = |r: Option<u32>| r.map_or("none".to_owned(), |r| format!("revision {r}"));
    let mut policy = format!("{} committed", revision(p.agreed_revision));
    if s.role == MemberRole::Node {
        policy.push_str(&format!(", {} enforced on this node", revision(p.enforced_revision)));
    }
    if let Some(from) = p.fell_back_from {
        policy.push_str(&format!(" (revision {from} was not confirmed in time)"));
    }
    let connected = s.members.iter().filter(|m| m.connected).count();
    let mut facts = vec![
        ("cluster", format!("{} (generation {})", s.cluster, s.generation)),
        ("member", format!("{} ({}, ID {}){}", s.node, s.role, s.node_id, standing_suffix(&s.standing))),
        ("Raft leader", format!("{leader} (term {}; this member's Raft role: {})", s.term, s.raft_role)),
        (
            "quorum",
            if s.quorum { "yes" } else { "NO (the policy and the membership cannot be changed)" }.to_owned(),
        ),
        ("members", format!("{connected} of {} connected", s.members.len())),
        ("cluster policy", policy),
    ];
    if let Some(pending) = &p.pending {
        let back = pending.fallback_revision.map_or("no policy".to_owned(), |r| format!("revision {r}"));
        facts.push((
            "unconfirmed",
            format!(
                "revision {} is awaiting confirmation; run `tidegate policy confirm` within {}, or the \
                 cluster rolls back to {back}",
                pending.revision,
                duration(Some(pending.remaining_s))
            ),
        ));
    }
    facts.push(("cluster format", format(s)));
    facts.push((
        "certificate",
        format!("expires {} ({})", s.certificate_expires_at, left(s.certificate_remaining_s)),
    ));
    facts
}

/// Returns the text that follows a member's name. Only an abnormal membership state is shown.
fn standing_suffix(standing: &Standing) -> String {
    match standing {
        Standing::Member => String::new(),
        abnormal => format!(", {}", abnormal.as_str().replace('_', " ")),
    }
}

/// Describes the cluster format version, and names the members that block an upgrade to a newer one.
fn format(s: &ClusterStatus) -> String {
    let newest = s.members.iter().filter_map(|m| m.format).max().unwrap_or(s.format);
    let older = s.members.iter().filter(|m| m.format.is_none_or(|format| format < newest));
    let older: Vec<_> = older.map(|m| m.node.as_str()).collect();
    match newest > s.format && !older.is_empty() {
        true => format!(
            "version {}; the cluster will switch to version {newest} once you have upgraded {}",
            s.format,
            older.join(", ")
        ),
        false => s.format.to_string(),
    }
}

fn left(s: i64) -> String {
    if s < 0 { "EXPIRED".to_owned() } else { format!("in {}", duration(Some(s as f64))) }
}

async fn status(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let s: ClusterStatus = client.get(question::Cluster).await?;
    let sound = s.standing_note.is_none() && s.changes_refused.is_none() && s.policy.error.is_none();
    let exit = if sound { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&s)?;
        return Ok(exit);
    }
    let mut facts = facts(&s);
    facts.extend(s.standing_note.iter().map(|note| ("degraded", note.clone())));
    facts.extend(s.changes_refused.iter().map(|why| ("degraded", why.clone())));
    facts.extend(s.policy.error.iter().map(|why| ("degraded", why.clone())));
    print_facts(&facts)?;
    print("\n")?;
    print_members(output, &s.members)?;
    Ok(exit)
}

async fn members(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let m: Members = client.get(question::ClusterMembers).await?;
    if output == OutputFormat::Json {
        print_json(&m)?;
    } else {
        print_members(output, &m.members)?;
        if output == OutputFormat::Wide && !m.removed.is_empty() {
            let all: Vec<_> = m.removed.iter().map(|r| format!("{} ({})", r.node, r.node_id)).collect();
            print(&format!("removed: {}\n", all.join(", ")))?;
        }
    }
    note_old(m.current);
    Ok(Exit::Ok)
}

fn print_members(output: OutputFormat, members: &[MemberStatus]) -> Result<(), VerbFailure> {
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["ID", "NODE", "ROLE", "RAFT", "STATE", "POLICY", "VERSION", "ADDRESS"];
    if wide {
        header.extend(["RTT", "FORMAT", "CERT EXPIRES", "JOINED", "POLICY SHA-256", "ALL ADDRESSES"]);
    }
    let rows = members.iter().map(|m| {
        let raft = match (m.leads, m.votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let state = match (m.this_node, m.connected, &m.problem) {
            (true, ..) => "this node".to_owned(),
            (_, true, None) => "connected".to_owned(),
            (_, true, Some(why)) => format!("connected: {why}"),
            (_, false, why) => format!("UNREACHABLE: {}", why.as_deref().unwrap_or("no connection")),
        };
        let policy = m.enforced_revision.map(|r| format!("revision {r}"));
        let mut row = vec![
            m.node_id.to_string(),
            m.node.clone(),
            m.role.to_string(),
            raft.to_owned(),
            state,
            or_dash(policy),
            or_dash(m.version.as_deref()),
            m.address.clone().or_else(|| m.addresses.first().cloned()).unwrap_or_default(),
        ];
        if wide {
            row.extend([
                or_dash(m.rtt_ms.map(|ms| format!("{ms:.1} ms"))),
                or_dash(m.format),
                or_dash(m.certificate_expires_at.as_deref()),
                m.joined_at.clone(),
                or_dash(m.enforced_sha256.as_deref()),
                m.addresses.join(" "),
            ]);
        }
        row
    });
    print_table(&header, rows)?;
    if members.iter().any(|member| member.leads) {
        eprintln!(
            "The Raft leader only coordinates policy and membership changes. To see which nodes are active, \
             run `tidegate group list`."
        );
    }
    Ok(())
}

async fn history(client: &ControlClient, output: OutputFormat, ageing: bool) -> VerbResult {
    let h: ClusterHistory = client.ask(question::ClusterHistory, &Default::default()).await?;
    match output {
        OutputFormat::Json => print_json(&h)?,
        _ if ageing => print_table(
            &["EPOCH", "TIME", "AGEING", "NODE", "CAUSE"],
            h.ageing.iter().map(|e| {
                let ageing = if e.aggressive { "aggressive" } else { "normal" };
                vec![e.epoch.to_string(), e.at.clone(), ageing.to_owned(), e.via.clone(), e.cause.clone()]
            }),
        )?,
        _ => print_table(
            &["INDEX", "TIME", "BY", "NODE", "CHANGE", "OUTCOME"],
            h.entries.iter().map(|e| {
                vec![
                    e.index.to_string(),
                    e.at.clone(),
                    e.by.clone(),
                    e.via.clone(),
                    e.what.clone(),
                    e.outcome.clone(),
                ]
            }),
        )?,
    }
    note_old(h.current);
    Ok(Exit::Ok)
}

async fn remove(client: &ControlClient, output: OutputFormat, yes: bool, node: String) -> VerbResult {
    gate(yes, "removing a member is permanent")?;
    if !yes {
        let preview = RemoveRequest { node: node.clone(), preview: true };
        let Removal { member, .. } = client.ask(question::RemoveMember, &preview).await?;
        let own = match member.this_node {
            true => format!(" You are running this command on {} itself.", member.node),
            false => String::new(),
        };
        confirm(
            yes,
            &format!(
                "Remove {} {} (ID {})? A removed node stops forwarding traffic, and its ID is never \
                 reused.{own}",
                member.role, member.node, member.node_id
            ),
        )?;
    }
    let request = RemoveRequest { node, preview: false };
    let removal: Removal = client.ask(question::RemoveMember, &request).await?;
    print_value(output, &removal, |Removal { member: m, .. }| {
        format!("removed {} {} (ID {})\n", m.role, m.node, m.node_id)
    })?;
    Ok(Exit::Ok)
}

async fn remove_stolen(client: &ControlClient, output: OutputFormat, yes: bool, node: String) -> VerbResult {
    gate(yes, "removing a member is permanent")?;
    let mut request = StolenRequest { node, preview: false, away: None };
    if !yes {
        let preview = StolenRequest { preview: true, ..request.clone() };
        let StolenRemoval { node, away, .. } = client.ask(question::RemoveStolen, &preview).await?;
        // Pin the request to the stolen node and the unreachable members of the preview, so that no member is
        // removed without the operator's confirmation.
        request.node = node.node_id.to_string();
        request.away = Some(away.iter().map(|member| member.node_id).collect());
        let away: Vec<_> = away.iter().map(|member| member.node.as_str()).collect();
        let others = match away.is_empty() {
            true => String::new(),
            false => {
                format!(
                    " The cluster will get new certificates, but cannot deliver them to {}. Every \
                     unreachable member will therefore be removed too, and must rejoin.",
                    away.join(", ")
                )
            }
        };
        confirm(
            yes,
            &format!(
                "Lock out {} (ID {}) and invalidate its cluster credentials? Unused join tokens will also \
                 be revoked.{others}",
                node.node, node.node_id
            ),
        )?;
    }
    let removal: StolenRemoval = client.ask(question::RemoveStolen, &request).await?;
    print_value(output, &removal, |StolenRemoval { node, away, new_ca, known, silent }| {
        let mut text = format!("{} (ID {}) is locked out", node.node, node.node_id);
        if *new_ca {
            text.push_str(": the cluster has a new CA");
        }
        text.push('\n');
        away.iter().for_each(|member| {
            text.push_str(&format!(
                "every remaining member needs a new certificate, but {} was unreachable and could not get \
                 one. It has been removed too; add it again with `tidegate cluster join`\n",
                member.node
            ));
        });
        silent.iter().for_each(|member| {
            text.push_str(&format!(
                "{} is still a member, but has not answered since the cluster replaced its certificate \
                 authority (CA). If it does not reconnect, remove it, then add it again with `tidegate \
                 cluster join`\n",
                member.node
            ));
        });
        known.iter().for_each(|what| text.push_str(&format!("compromised: {what}\n")));
        text
    })?;
    Ok(Exit::Ok)
}

async fn rotate(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let rotated: Rotated = client.ask(question::RotateCertificates, &NoChoice {}).await?;
    print_value(output, &rotated, |rotated| {
        table(
            &["ID", "NODE", "CERT EXPIRES", "PROBLEM"],
            rotated.nodes.iter().map(|n| {
                vec![
                    n.node_id.to_string(),
                    n.node.clone(),
                    or_dash(n.certificate_expires_at.as_deref()),
                    or_dash(n.error.as_deref()),
                ]
            }),
        )
    })?;
    let failed = rotated.nodes.iter().any(|n| n.error.is_some());
    Ok(if failed { Exit::Degraded } else { Exit::Ok })
}

async fn recover(client: &ControlClient, output: OutputFormat, yes: bool) -> VerbResult {
    gate(yes, "recovery removes all other members from the cluster")?;
    let preview: Recovery = client.ask(question::RecoverCluster, &RecoverRequest { preview: true }).await?;
    let names: Vec<_> = preview.fenced.iter().map(|f| f.node.as_str()).collect();
    let fenced = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    confirm(
        yes,
        &format!(
            "Recover the cluster with node {} as its only member? The cluster will start with {}. These \
             members will be removed: {fenced}.",
            preview.node,
            preview.policy_revision.map_or("no policy".to_owned(), |r| format!("policy revision {r}")),
        ),
    )?;
    let done: Recovery = client.ask(question::RecoverCluster, &RecoverRequest { preview: false }).await?;
    print_value(output, &done, |Recovery { generation, node, .. }| {
        format!(
            "cluster recovered: node {node} is now the only member; removed members: {fenced}\n\
             each recovery increases the cluster's generation number, which is now {generation}\n"
        )
    })?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abnormal_standing_is_shown() {
        assert_eq!(standing_suffix(&Standing::Member), "");
        assert_eq!(standing_suffix(&Standing::StoreFailed), ", store failed");
    }

    #[test]
    fn a_token_is_taken_as_it_is_or_from_a_file() {
        // Fails if the file name is used as the token, or if the banner is included in the token. Either
        // would break joining.
        let file = std::env::temp_dir().join(format!("tidegate-token-{}", std::process::id()));
        std::fs::write(&file, "Welcome!\n\ntidegate-join-1-abc\n").unwrap();
        assert_eq!(read_token("tidegate-join-1-abc").unwrap(), "tidegate-join-1-abc");
        assert_eq!(read_token(file.to_str().unwrap()).unwrap(), "tidegate-join-1-abc");
        std::fs::remove_file(file).unwrap();
    }
}
