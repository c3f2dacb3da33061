//! The commands that operators and other members give to a node. Many of them act on the whole cluster. `control` routes
//! the API's requests here, and `explain` and the drills build on these commands.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `error` | Errors, with their HTTP status and CLI exit code |
//! | `json_lines`, `relay` | Streamed responses, and merging the streams of all nodes |
//! | `sessions` | Session commands, packet capture, dropped flows and top talkers |
//! | `policy` | Showing, testing and changing the policy |
//! | `lists`, `blocks` | Address lists and blocked prefixes |
//! | `list_confirmation` | Waiting until all nodes enforce a change to either |
//! | `cluster`, `remove_stolen` | Membership, certificates and the state of replication |
//! | `redundancy` | Redundancy groups, switchovers and draining |
//! | `gateway` | The VPN gateway's status and sessions |
//! | `events` | The merged event journals of all members |

pub(crate) mod blocks;
pub(crate) mod cluster;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod followers;
pub(crate) mod gateway;
pub(crate) mod json_lines;
pub(crate) mod list_confirmation;
pub(crate) mod lists;
pub(crate) mod policy;
mod public_addresses;
pub(crate) mod redundancy;
pub(crate) mod relay;
pub(crate) mod remove_stolen;
pub(crate) mod sessions;
