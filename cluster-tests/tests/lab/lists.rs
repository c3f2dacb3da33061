//! Address lists and blocks.
