//! The bandwidth keys of a named limit.

use std::fmt;

/// A rate in bits of IP packets per second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BitRate(pub u64);

impl BitRate {
    pub const MIN: BitRate = BitRate(10_000);
    pub const MAX: BitRate = BitRate(100_000_000_000);
}

impl fmt::Display for BitRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (divisor, prefix): (f64, char) = match self.0 {
            ..1_000_000 => (1e3, 'k'),
            1_000_000..1_000_000_000 => (1e6, 'M'),
            _ => (1e9, 'G'),
        };
        write!(f, "{} {prefix}bit/s", self.0 as f64 / divisor)
    }
}

/// The value of `bandwidth` or `bandwidth_per_source`: the rate of each of [`Bandwidth::DIRECTIONS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bandwidth(pub [Option<BitRate>; 2]);

impl Bandwidth {
    /// The names of the client's direction and of the server's.
    pub const DIRECTIONS: [&str; 2] = ["upload", "download"];

    pub fn is_limited(self) -> bool {
        self.0 != [None; 2]
    }
}

impl fmt::Display for Bandwidth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [Some(upload), Some(download)] => write!(f, "upload {upload}, download {download}"),
            [Some(upload), None] => write!(f, "upload {upload}"),
            [None, Some(download)] => write!(f, "download {download}"),
            [None, None] => f.write_str("unset (no limit)"),
        }
    }
}
