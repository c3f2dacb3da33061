//! Converts FortiOS IP pools to `[[nat_pool]]` tables.

use super::super::draft::{DraftNatPool, NameBook};
use super::output::{Output, short};
use super::tables::{Entry, Vdom};
use super::vips::Range;
use super::{Doubt, keys};
use tidegate_rules::{NAT_ADDRESSES_MAX, NAT_TABLES_MAX};

/// Keywords of a NAT rule's `address` field, which cannot be used as pool names.
const RESERVED: [&str; 3] = ["keep", "group", "interface"];

/// A range of public addresses for source NAT.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pool<'t> {
    /// The IP pool or VIP that defines the range.
    pub(super) entry: &'t Entry,
    pub(super) range: Range,
}

/// The NAT pools that have been written to the policy so far.
#[derive(Debug, Default)]
pub(super) struct WrittenPools {
    all: Vec<(Range, String)>,
    names: NameBook,
}

impl PartialEq for Pool<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.range == other.range
    }
}

impl<'t> Pool<'t> {
    /// Returns the pool of a policy with `set ippool enable`. Appends ignored settings to `missing`.
    pub(super) fn of(vdom: Vdom<'t>, policy: &Entry, missing: &mut Vec<Doubt>) -> Result<Self, Doubt> {
        let line = policy.line_of("poolname");
        let name = policy
            .word("poolname")
            .ok_or_else(|| Doubt::new(line, "the policy has `set ippool enable` but no `set poolname`"))?;
        let entry = vdom.entry("firewall ippool", name);
        let entry =
            entry.ok_or_else(|| Doubt::new(line, format!("IP pool {name} is not defined in the file")))?;
        let unread = keys::POOL.unread(entry, "an IP pool");
        if let Some(doubt) = unread.conditions.into_iter().next() {
            return Err(doubt);
        }
        let range = entry
            .word("startip")
            .and_then(|first| Range::parse(&format!("{first}-{}", entry.word("endip").unwrap_or(first))));
        let range =
            range.filter(|range| !range.0.is_unspecified() && (range.span() as usize) < NAT_ADDRESSES_MAX);
        let reason = || {
            format!(
                "IP pool `{name}` has an invalid address range, or more than {NAT_ADDRESSES_MAX} \
                addresses. Check its `startip` and `endip`"
            )
        };
        let range = range.ok_or_else(|| Doubt::new(entry.line_of("startip"), reason()))?;
        missing.extend(unread.missing.iter().map(|it| {
            Doubt::new(it.line, format!("{}; the pool is imported as `type overload`", it.reason))
        }));
        if policy.list("poolname").len() > 1 {
            missing
                .push(Doubt::new(line, "this FortiOS policy has several IP pools; only the first is used"));
        }
        Ok(Pool { entry, range })
    }

    pub(super) fn is_full_cone(&self) -> bool {
        self.entry.is_on("permit-any-host")
    }
}

impl WrittenPools {
    /// Returns the pool's name in the policy file, and writes the pool on first use. If an existing pool
    /// overlaps the range, returns that pool's name instead. Returns `None` if the pool or address limit
    /// would be exceeded.
    pub(super) fn name(&mut self, pool: Pool<'_>, out: &mut Output<'_>) -> Option<String> {
        let Pool { entry, range } = pool;
        if let Some((other, name)) = self.overlapping(range) {
            if other != range {
                let said = format!(
                    "IP pool {0} is not imported because it overlaps pool {name}; policies that use pool {0} \
                     translate to pool {name} instead",
                    entry.name
                );
                out.lacks(&Doubt::new(entry.line, said));
            }
            return Some(name);
        }
        let used: usize = self.all.iter().map(|(range, _)| range.span() as usize + 1).sum();
        if self.all.len() == NAT_TABLES_MAX || used + range.span() as usize >= NAT_ADDRESSES_MAX {
            let said = format!(
                "IP pool {} is not imported: Tidegate allows at most {NAT_TABLES_MAX} pools and \
                 {NAT_ADDRESSES_MAX} pool addresses in total. Connections that used this pool now use the \
                 interface address",
                entry.name
            );
            out.lacks(&Doubt::new(entry.line, said));
            return None;
        }
        let name = self.names.name(&entry.name, |name| !RESERVED.contains(&name));
        let addresses = range.nets().iter().map(short).collect();
        out.draft.nat_pool.push(DraftNatPool {
            name: name.clone(),
            addresses,
            full_cone: pool.is_full_cone(),
        });
        if entry.word("arp-reply") != Some("disable") {
            out.answered.extend(range.addresses());
        }
        self.all.push((range, name.clone()));
        Some(name)
    }

    /// Returns the range and name of an already written pool that overlaps `range`.
    pub(super) fn overlapping(&self, range: Range) -> Option<(Range, String)> {
        self.all.iter().find(|(other, _)| other.overlaps(range)).cloned()
    }
}
