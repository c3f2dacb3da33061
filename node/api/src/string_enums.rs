//! String enums for API responses. An unknown value from a newer release is preserved, so that the rest of
//! the response still parses.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::fmt;

macro_rules! string_enums {
    ($($(#[doc = $doc:literal])* $name:ident { $($(#[doc = $variant_doc:literal])* $variant:ident = $value:literal,)* })*) => {$(
        $(#[doc = $doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $name {
            $($(#[doc = $variant_doc])* $variant,)*
            /// A value that this release does not know.
            Other(String),
        }

        impl $name {
            /// Returns the value as it is spelled in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $($name::$variant => $value,)*
                    $name::Other(value) => value,
                }
            }
        }

        impl From<&str> for $name {
            fn from(value: &str) -> $name {
                match value {
                    $($value => $name::$variant,)*
                    value => $name::Other(value.to_owned()),
                }
            }
        }

        /// An empty `Other`, as for a response that omits the value.
        impl Default for $name {
            fn default() -> $name {
                $name::Other(String::new())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        /// The schema lists the known values as examples, because a newer release may add others.
        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                let description: &str =
                    concat!($($doc,)* "\n", $("\n- `", $value, "`", $($variant_doc,)*)*).trim();
                json_schema!({ "type": "string", "description": description, "examples": [$($value),*] })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                String::deserialize(deserializer).map(|value| $name::from(&*value))
            }
        }
    )*};
}

string_enums! {
    /// The role of a cluster member.
    MemberRole {
        /// Forwards traffic.
        Node = "node",
        /// Votes, but has no dataplane.
        Witness = "witness",
    }

    /// A node's membership state in its cluster.
    MembershipStatus {
        /// The node is a member.
        Member = "member",
        /// The node was removed from the cluster.
        Removed = "removed",
        /// The node was excluded by a forced recovery of the cluster.
        Fenced = "fenced",
        /// The node's Raft store cannot be written.
        StoreFailed = "store_failed",
    }

    /// The operational state of an interface.
    PortState {
        Up = "up",
        /// No carrier, or administratively down.
        Down = "down",
        /// The interface does not exist, or is not open.
        Absent = "absent",
    }

    /// The attach mode of an interface's XDP program.
    XdpMode {
        /// The program runs in the driver.
        Native = "native",
        /// The program runs at the TC ingress hook.
        Tc = "tc",
    }

    /// The mode in which frames pass between an interface and its AF_XDP sockets.
    SocketMode {
        /// The kernel copies each frame.
        Copy = "copy",
        /// The NIC uses the daemon's buffers directly.
        ZeroCopy = "zero-copy",
    }

    /// A node's role in a redundancy group.
    GroupRole {
        /// The active node.
        Active = "holder",
        /// The node can take over.
        Standby = "standby",
        /// The node cannot or must not become active.
        Unfit = "unfit",
        /// The node is unreachable.
        Unreachable = "unheard",
    }

    /// What happens to a new flow that reaches a limit.
    LimitAction {
        Refused = "refused",
        /// The SYN is answered with a challenge, after which a real client can connect.
        Challenged = "challenged",
        /// The limit has `log_only = true`, so the flow is forwarded.
        Logged = "logged",
    }

    /// The category of an event in the event log.
    EventKind {
        /// Aggressive ageing.
        Ageing = "ageing",
        /// A blocked address.
        Block = "block",
        /// A failure drill.
        Drill = "drill",
        /// The VPN gateway.
        Gateway = "gateway",
        /// A redundancy group.
        Group = "group",
        /// The event log itself.
        Journal = "journal",
        /// A limit that new flows have reached.
        Limit = "limit",
        /// The entries of an address list.
        List = "list",
        /// Cluster membership.
        Member = "member",
        Node = "node",
        Policy = "policy",
        Session = "session",
        /// An uplink, or a default route.
        Uplink = "uplink",
    }

    /// The result of probing an uplink.
    UplinkState {
        Up = "up",
        Down = "down",
        /// The node cannot probe the uplink, or has only just started to. It assumes that the uplink works.
        Unknown = "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_value_is_preserved() {
        // If unknown values were rejected, an older CLI could not parse a newer daemon's response at all.
        let read = |json: &str| serde_json::from_str::<Vec<PortState>>(json).unwrap();
        let states = read("[\"up\",\"asleep\"]");
        assert_eq!(states, [PortState::Up, PortState::Other("asleep".to_owned())]);
        assert_eq!(serde_json::to_string(&states).unwrap(), "[\"up\",\"asleep\"]");
    }
}
