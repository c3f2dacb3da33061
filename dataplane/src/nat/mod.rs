//! The tables of NAT that the workers or the nodes share. The engine's `nat` module applies them to sessions.
//!
//! | Module | Contents |
//! |---|---|
//! | [`index`] | Finds sessions by their translated tuple |
//! | [`pings`] | The translated pings, which the XDP programs read |
//! | [`port_blocks`] | The division of ports among the nodes of a cluster |
//! | `public_ports` | The public port that a host's UDP socket prefers |
//! | `full_cone` | Full-cone mappings |

pub(crate) mod full_cone;
pub mod index;
pub mod pings;
pub mod port_blocks;
pub(crate) mod public_ports;
