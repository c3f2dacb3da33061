//! The control API. It serves HTTP/JSON to operators on a Unix socket, answers requests from other cluster
//! members, and provides the routes of the metrics listener.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `routes`, `member_routes` | The routing tables for operators and the metrics listener, and for other members |
//! | `http` | The control socket, request dispatch, errors and streamed responses |
//! | `sessions` | Session commands, packet capture, dropped flows and top talkers |
//! | `policy` | Showing, testing and changing the policy |
//! | `lists`, `blocks` | Address lists and blocked prefixes |
//! | `list_confirmation` | Waiting until all nodes enforce a change to either |
//! | `explain` | Tracing why a flow is forwarded or dropped |
//! | `cluster`, `remove_stolen` | Membership, certificates and the state of replication |
//! | `redundancy` | Redundancy groups, switchovers and draining |
//! | `drills` | Failover tests and fault injection |
//! | `gateway` | The VPN gateway's status and sessions |
//! | `events` | The merged event journals of all members |
//! | `status_page` | Fetching the data for the HTML status page, and caching the page |
//! | `test_routes` | Damaging the session table, for tests only |

mod blocks;
mod cluster;
pub(crate) mod drills;
mod events;
mod explain;
mod followers;
mod gateway;
pub(crate) mod http;
mod list_confirmation;
mod lists;
pub(crate) mod member_routes;
mod policy;
mod public_addresses;
mod redundancy;
mod remove_stolen;
mod routes;
pub(crate) mod sessions;
#[cfg(test)]
mod snapshots;
mod status_page;
mod test_routes;

pub(crate) use http::socket::ControlSocket;
pub(crate) use routes::{control_router, metrics_router};
pub(crate) use test_routes::test_router;

#[cfg(test)]
mod tests;
