//! Integration tests with cluster members on loopback, using real QUIC and real stores.
#![allow(clippy::disallowed_methods)]

mod support;

mod certificates;
mod clocks;
mod exchange;
mod form;
mod hostile;
mod kills;
mod mad_exchange;
mod new_ca;
mod pair;
mod refuse;
mod relay;
mod releases;
mod stop;
mod store;
mod strangers;
mod tokens;
