//! The record of a drill, made readable: for a terminal, a ticket, a CI system and a browser.
//!
//! Pure functions. Names come from packets, peers and operators, so each format makes them plain text: what would be
//! invisible or steer a terminal is spelled out (`\u{202e}`), and what has a meaning in the format is escaped.
//!
//! | more than | of | is |
//! |---|---|---|
//! | 500 | steps | left out, and said so |
//! | 100 | flows, checks, reasons | left out, and said so |
//! | 2000 | characters of a name or sentence | cut |

mod html;
mod junit;
mod markdown;
mod picture;
mod terminal;
#[cfg(test)]
mod tests;
mod text;

pub use html::html;
pub use junit::junit;
pub use markdown::markdown;
pub use terminal::{list, outcome, plan, progress, terminal};
