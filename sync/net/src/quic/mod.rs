//! QUIC transport between members: endpoints, framing and the hello exchange.
//!
//! Every member connects to every other member, and sends its own traffic only on its outbound connection.
//! Each pair therefore has two connections, and simultaneous connects need no tie-break.

pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod hello;

pub use hello::Versions;
