//! Why a policy cannot be compiled.

use crate::names::NamesFull;

/// Why a policy that passed its checks could not be compiled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CompileError {
    /// Names or timeouts ran out.
    #[error(transparent)]
    Names(#[from] NamesFull),
    /// The rules overlap in too many different ways to be held in memory.
    #[error(
        "the rules need more than 256 MiB when compiled, which exceeds the limit; use fewer \
         overlapping rules"
    )]
    TooComplex,
}
