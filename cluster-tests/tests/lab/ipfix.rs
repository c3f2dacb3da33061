//! Flow export, read by a real collector.
