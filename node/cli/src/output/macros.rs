//! Shadows the standard macros for stderr in the whole crate, so that every message is escaped. Unlike the
//! standard macros, these do not panic if stderr is closed.

macro_rules! eprint {
    ($($argument:tt)+) => {
        $crate::output::eprint_escaped(&format!($($argument)+))
    };
}

macro_rules! eprintln {
    ($($argument:tt)+) => {
        $crate::output::eprint_escaped(&(format!($($argument)+) + "\n"))
    };
}
