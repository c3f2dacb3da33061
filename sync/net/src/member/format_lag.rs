//! Explains why a cluster has not reached a format.

use tidegate_sync::format::Format;

/// The distance between the cluster's format and a newer one, with the members that cause it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormatLag {
    pub current: Format,
    pub needed: Format,
    /// The name and build of each member that does not support `needed`.
    older_members: Vec<(String, String)>,
    /// The members that have not reported their formats since this member started.
    unheard_members: Vec<String>,
}

impl FormatLag {
    /// Each of the `peers` has its name, and the newest format and the build that it has reported.
    pub(crate) fn new(
        current: Format,
        needed: Format,
        peers: impl Iterator<Item = (String, Option<Format>, Option<String>)>,
    ) -> FormatLag {
        let mut lag = FormatLag { current, needed, older_members: Vec::new(), unheard_members: Vec::new() };
        for peer in peers {
            match peer {
                (_, Some(supported), _) if supported >= needed => {}
                (name, Some(_), Some(build)) => lag.older_members.push((name, build)),
                (name, ..) => lag.unheard_members.push(name),
            }
        }
        lag
    }

    /// Returns true if no member is known to be too old, so that the Raft leader may be about to raise the format.
    pub(crate) fn may_end_by_itself(&self) -> bool {
        self.older_members.is_empty()
    }

    /// Names the members that hold the format back.
    pub fn cause(&self) -> String {
        let older = self.older_members.iter().map(|(name, build)| format!("{name} (release {build})"));
        let unheard =
            self.unheard_members.iter().map(|name| format!("{name} (unreachable since this node started)"));
        match older.chain(unheard).collect::<Vec<_>>().join(", ") {
            members if members.is_empty() => {
                "all members support the required version, but the cluster has not switched to it yet"
                    .to_owned()
            }
            members => format!("these members run an older or unknown release: {members}"),
        }
    }

    pub fn remedy(&self) -> &'static str {
        match self.older_members.is_empty() && self.unheard_members.is_empty() {
            true => "try again in a moment",
            false => "upgrade these members, or remove them with `tidegate cluster remove NAME`",
        }
    }
}
