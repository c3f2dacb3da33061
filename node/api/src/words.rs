//! Words in answers. One of a newer release is kept as it came, so that the rest of the answer is still understood.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

macro_rules! words {
    ($($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $variant:ident = $word:literal,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $name {
            $($(#[$of])* $variant,)*
            /// A word that this release does not know.
            Other(String),
        }

        impl $name {
            /// As JSON has it.
            pub fn as_str(&self) -> &str {
                match self {
                    $($name::$variant => $word,)*
                    $name::Other(word) => word,
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> $name {
                match word {
                    $($word => $name::$variant,)*
                    word => $name::Other(word.to_owned()),
                }
            }
        }

        /// None of them, as in an answer that says nothing.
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

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                String::deserialize(deserializer).map(|word| $name::from(&*word))
            }
        }
    )*};
}

words! {
    /// What a member is for.
    MemberRole {
        /// It forwards.
        Node = "node",
        /// It votes, and has no dataplane.
        Witness = "witness",
    }

    /// Whether a node still belongs to its cluster.
    Standing {
        /// It does.
        Member = "member",
        /// It was removed.
        Removed = "removed",
        /// The cluster went on without it by force.
        Fenced = "fenced",
        /// Its store cannot be written.
        StoreFailed = "store_failed",
    }

    /// Whether a port works.
    PortState {
        /// It does.
        Up = "up",
        /// It has no carrier, or was set down.
        Down = "down",
        /// There is no such interface, or it is not open.
        Absent = "absent",
    }

    /// Where the XDP program of an interface runs.
    XdpMode {
        /// In the driver.
        Native = "native",
        /// In the kernel's receive path, which is slower.
        Generic = "generic",
    }

    /// How frames get between an interface and its AF_XDP sockets.
    SocketMode {
        /// The kernel copies them.
        Copy = "copy",
        /// The NIC uses the daemon's buffers directly.
        ZeroCopy = "zero-copy",
    }

    /// What a node is to a redundancy group.
    GroupRole {
        /// It answers for the addresses.
        Holder = "holder",
        /// It could.
        Standby = "standby",
        /// It cannot or must not.
        Unfit = "unfit",
        /// Nothing is heard of it.
        Unheard = "unheard",
    }

    /// What an event is about.
    EventKind {
        /// Aggressive ageing.
        Ageing = "ageing",
        /// A blocked address.
        Block = "block",
        /// A rehearsed failure.
        Drill = "drill",
        /// The tunnel gateway.
        Gateway = "gateway",
        /// A redundancy group.
        Group = "group",
        /// The events themselves.
        Journal = "journal",
        /// Who is in the cluster.
        Member = "member",
        /// A node.
        Node = "node",
        /// The policy.
        Policy = "policy",
        /// Sessions.
        Session = "session",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_of_a_newer_release_is_kept() {
        // Refuse it, and an older command line understands nothing of a newer daemon's answer.
        let read = |word: &str| serde_json::from_str::<Vec<PortState>>(word).unwrap();
        let words = read("[\"up\",\"asleep\"]");
        assert_eq!(words, [PortState::Up, PortState::Other("asleep".to_owned())]);
        assert_eq!(serde_json::to_string(&words).unwrap(), "[\"up\",\"asleep\"]");
    }
}
