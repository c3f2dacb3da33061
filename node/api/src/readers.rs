//! Read-only access to the API for the members of a local Unix group.

use crate::operator::user_name;

/// The Unix group whose members have read-only access.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Readers {
    name: String,
}

impl Readers {
    /// Looks up the group by name. Returns `None` if it is not in `/etc/group`.
    pub fn find(name: &str) -> Option<Readers> {
        let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
        group(&groups, name).is_some().then(|| Readers { name: name.to_owned() })
    }

    /// Returns true if the user is a member of the group, or if `gid` is the group's ID. Reads `/etc/group`
    /// and `/etc/passwd` on every call, because membership can change.
    pub(crate) fn have(&self, uid: u32, gid: u32) -> bool {
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        self.have_by((uid, gid), &read("/etc/group"), &read("/etc/passwd"))
    }

    fn have_by(&self, (uid, gid): (u32, u32), groups: &str, users: &str) -> bool {
        let Some((number, members)) = group(groups, &self.name) else { return false };
        number == gid
            || user_name(users, uid).is_some_and(|name| members.split(',').any(|member| member == name))
    }
}

/// Returns the GID and comma-separated members of a group, given the contents of `/etc/group`.
fn group<'t>(groups: &'t str, name: &str) -> Option<(u32, &'t str)> {
    groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        let is_it = fields.next()? == name;
        let number = fields.nth(1)?.parse().ok()?;
        is_it.then_some((number, fields.next().unwrap_or_default()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a user of another group gets access, or a member does not.
    #[test]
    fn members_are_told_from_others() {
        let readers = Readers { name: "monitoring".to_owned() };
        let groups = "root:x:0:\nmonitoring2:x:8:eve\nmonitoring:x:7:ann,bob\n";
        let users = "root:x:0:0::/:\nann:x:1000:1000::/:\nan:x:1001:7::/:\neve:x:1002:8::/:\n";
        let have = |uid, gid| readers.have_by((uid, gid), groups, users);
        assert!(have(1000, 1000) && have(1001, 7));
        assert!(!have(1002, 8) && !have(1001, 1001) && !have(5, 5));
    }
}
