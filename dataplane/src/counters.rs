//! Arithmetic on whole sets of counters, such as adding up those of all workers.

/// A counter, or a set of counters.
pub trait Counters {
    /// Replaces each counter with the result of `operation` for it and its counterpart in `other`.
    fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64);
}

impl Counters for u64 {
    fn combine(&mut self, other: &u64, operation: fn(u64, u64) -> u64) {
        *self = operation(*self, *other);
    }
}

impl<const N: usize> Counters for [u64; N] {
    fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
        self.iter_mut().zip(other).for_each(|(mine, theirs)| mine.combine(theirs, operation));
    }
}

/// Declares a struct whose fields are [`Counters`], with the methods `add` and `subtract`. If each field is followed by
/// `as "released name"`, the struct also gets `names_and_values`.
#[macro_export]
macro_rules! counters {
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$doc:meta])* pub $field:ident: $type:ty,)+ }) => {
        $(#[$meta])*
        pub struct $name { $($(#[$doc])* pub $field: $type,)+ }

        impl $crate::counters::Counters for $name {
            fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
                $($crate::counters::Counters::combine(&mut self.$field, &other.$field, operation);)+
            }
        }

        impl $name {
            /// Adds another set's counts, wrapping on overflow.
            pub fn add(&mut self, other: &Self) {
                $crate::counters::Counters::combine(self, other, u64::wrapping_add);
            }

            /// Subtracts counts that are attributed elsewhere, saturating at zero.
            pub fn subtract(&mut self, other: &Self) {
                $crate::counters::Counters::combine(self, other, u64::saturating_sub);
            }
        }
    };
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$doc:meta])* pub $field:ident: u64 as $label:literal,)+ }) => {
        $crate::counters! { $(#[$meta])* pub struct $name { $($(#[$doc])* pub $field: u64,)+ } }

        impl $name {
            /// Returns the released name and the value of every counter.
            pub fn names_and_values(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$(($label, self.$field)),+].into_iter()
            }
        }
    };
}
