//! The ID types for clusters, nodes, Raft stores, requests and join tokens.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The ID of a member within its cluster, which is also its Raft ID. IDs start at 1 and are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident, $length:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; $length]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl $name {
            /// Parses the hexadecimal form that `Display` writes.
            pub fn parse(text: &str) -> Option<Self> {
                let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?;
                Some($name(bytes.try_into().ok()?))
            }
        }
    };
}

random_id!(
    /// The permanent ID of a cluster, chosen at random when the cluster is created.
    ClusterId,
    16
);
random_id!(
    /// The ID of a Raft store. A node that returns with a different store is not the member that joined.
    StoreId,
    16
);
random_id!(
    /// The idempotency key of a proposal. A retry with the same key has no further effect while the cluster
    /// state still holds the outcome.
    RequestId,
    16
);
random_id!(
    /// The public part of a join token.
    TokenId,
    8
);
