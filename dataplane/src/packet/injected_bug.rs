//! An injected panic that the fuzz target must find, to show that the fuzzer is able to find bugs.
//!
//! Compiled only with both the `injected-panic` feature and `--cfg fuzzing`, so it is never part of a release
//! build.

use super::TcpHeaderFields;
use std::hint::black_box;

/// Panics on a SYN that no real stack sends: the maximum window scale with an MSS of 16,384 or more.
/// `black_box` stops the compiler from merging the two conditions, so each shows up separately in the
/// coverage.
pub(super) fn panic_on_trigger_syn(tcp: &TcpHeaderFields) {
    if tcp.window_scale == Some(14) {
        let mss = black_box(tcp.mss);
        assert!(mss.is_none_or(|mss| mss < 0x4000), "injected panic: the fuzz target found it");
    }
}
