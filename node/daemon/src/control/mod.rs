//! The control API. It serves HTTP/JSON to operators on a Unix socket, answers requests from other cluster
//! members, and provides the routes of the metrics listener.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `routes`, `member_routes` | The routing tables for operators and the metrics listener, and for other members |
//! | `socket` | Creating and locking the control socket's file |
//! | `dispatch`, `unknown_fields` | Decoding requests, and routing them to `commands`, `explain` and the handlers below |
//! | `drills`, `faults` | The requests that start, stop and list drills, and that inject faults |
//! | `status_page` | Fetching the data for the HTML status page, and caching the page |
//! | `test_routes` | Damaging the session table, for tests only |

mod dispatch;
mod drills;
mod faults;
pub(crate) mod member_routes;
mod routes;
#[cfg(test)]
mod snapshots;
mod socket;
mod status_page;
mod test_routes;
mod unknown_fields;

pub(crate) use routes::{control_router, metrics_router};
pub(crate) use socket::ControlSocket;
pub(crate) use test_routes::test_router;

#[cfg(test)]
pub(crate) mod tests;
