//! The lab: a client, a server and Tidegate nodes between them, in network namespaces on one machine.
//!
//! The lab tests Tidegate as a black box, against real kernel TCP stacks. Describe a lab with `lab::LabSpec`,
//! build it with `lab::Lab::up`, and generate traffic with the `traffic` module. The demo and the end-to-end
//! tests build their labs this way, and `tidegate-lab up` leaves one running for other programs. The
//! benchmarks replace the client and server with a packet generator and a sink.
//!
//! The machine's own network is never modified: every interface is created inside a lab namespace.
#![forbid(unsafe_code)]
// Labs run in real time. The clock bans in clippy.toml are meant for the pure crates.
#![allow(clippy::disallowed_methods)]

pub mod bench;
pub mod chaos;
pub mod demo;
pub mod drills;
pub mod ecmp;
mod error;
pub mod harness;
pub mod lab;
pub mod manual;
pub mod policies;
pub mod simulate;
pub mod sys;
pub mod traffic;

pub use error::LabError;
