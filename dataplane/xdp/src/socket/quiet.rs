//! Catches expected panics and suppresses their messages.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

thread_local! {
    static EXPECTING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `f` and returns true if it panicked. The panic prints no message. Any state that `f` modifies must be
/// consistent at the point of the panic.
pub(super) fn expect_panic(f: impl FnOnce()) -> bool {
    EXPECTING.set(true);
    let result = catch_unwind(AssertUnwindSafe(f));
    EXPECTING.set(false);
    result.is_err()
}

/// Wraps the process's panic hook, once, to silence the panics that [`expect_panic`] catches. All other
/// panics reach the previous hook.
pub(super) fn install_panic_filter() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let next = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !EXPECTING.get() {
                next(info);
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an expected panic escapes, or a later unexpected one is suppressed.
    #[test]
    fn only_the_expected_panic_is_kept() {
        install_panic_filter();
        assert!(!expect_panic(|| {}));
        assert!(expect_panic(|| panic!("expected")));
        assert!(!EXPECTING.get());
        assert!(
            catch_unwind(|| panic!("not expected: this message belongs into the test's output")).is_err()
        );
    }
}
