//! Simulates unplugging a member's cable by setting its switch port down. The member loses carrier, and its
//! own configuration is not touched.

use super::{Lab, LabMember};
use crate::LabError;
use crate::sys::Netns;

impl Lab {
    /// Returns the namespace of a segment's switch: `outside`, `inside` or `sync`.
    pub fn segment(&self, name: &str) -> Result<Netns, LabError> {
        let found = self.plan().segments.iter().find(|segment| segment.name == name);
        found
            .map(|segment| Netns::new(&segment.netns))
            .ok_or_else(|| LabError::CheckFailed(format!("lab {} has no segment {name}", self.plan().name)))
    }

    /// Disconnects a member from a segment.
    pub fn unplug(&self, member: LabMember<'_>, segment: &str) -> Result<(), LabError> {
        self.segment(segment)?.ip(&format!("link set {} down", member.name())).map(drop)
    }

    /// Sets whether a member's switch port passes nothing although it has carrier, as when its VLAN is missing.
    pub fn set_silent(&self, member: LabMember<'_>, segment: &str, is_silent: bool) -> Result<(), LabError> {
        let master: &str = if is_silent { "nomaster" } else { "master br0" };
        self.segment(segment)?.ip(&format!("link set {} {master}", member.name())).map(drop)
    }

    /// Reconnects a member to a segment.
    pub fn plug(&self, member: LabMember<'_>, segment: &str) -> Result<(), LabError> {
        self.segment(segment)?.ip(&format!("link set {} up", member.name())).map(drop)
    }
}
