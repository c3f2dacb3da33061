//! QUIC transport between members: endpoints, framing and the hello exchange.
//!
//! Every member connects to every other member, and sends its Raft messages and requests only on its outbound
//! connection. Each pair therefore has two control connections, and simultaneous connects need no tie-break.
//! Session replication uses separate connections.

pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod hello;
mod source;

pub use hello::VersionRange;
