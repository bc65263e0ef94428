//! Structs of counters whose totals over several runs can be computed.

/// A counter, or a group of counters.
pub(crate) trait Counter {
    /// Adds the value of another run.
    fn add(&mut self, run: &Self);
}

impl Counter for u64 {
    fn add(&mut self, run: &Self) {
        *self += run;
    }
}

impl<const N: usize> Counter for [u64; N] {
    fn add(&mut self, run: &Self) {
        self.iter_mut().zip(run).for_each(|(total, count)| *total += count);
    }
}

/// Declares a struct whose method `add` adds up every field. A field that is marked `=> max` keeps its maximum instead.
macro_rules! counters {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$help:meta])* pub $field:ident: $kind:ty $(=> $max:tt)?,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[$help])* pub $field: $kind,)*
        }

        impl $name {
            /// Adds the counters of another run.
            pub fn add(&mut self, run: &Self) {
                use $crate::counters::Counter as _;
                $(counters!(self.$field, run.$field $(, $max)?);)*
            }
        }
    };
    ($total:expr, $run:expr) => { $total.add(&$run) };
    ($total:expr, $run:expr, max) => { $total = $total.max($run) };
}

pub(crate) use counters;
