//! The seeded generator and the checksum that all tests share. Both come from libraries, and not from the product.
#![forbid(unsafe_code)]

pub mod checksum;
mod rng;

pub use rng::SeededRng;
