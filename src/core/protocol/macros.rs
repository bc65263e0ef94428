//! Macros for the methods that many small types have in common.

/// Defines the constructor and the getter of a newtype whose every raw value is valid.
macro_rules! raw_conversions {
    ($from:ident, $to:ident, $raw:ty) => {
        /// Wraps a raw value.
        #[must_use]
        pub const fn $from(value: $raw) -> Self {
            Self(value)
        }

        /// Returns the raw value.
        #[must_use]
        pub const fn $to(self) -> $raw {
            self.0
        }
    };
}

/// Defines an enum whose variants are written as `Variant = "name"`, with the list `ALL` and the method `as_str`.
#[macro_export]
macro_rules! named_enum {
    ($(#[$meta:meta])* pub enum $enum:ident { $($(#[$variant_meta:meta])* $variant:ident = $name:literal,)* }) => {
        $(#[$meta])*
        pub enum $enum {
            $($(#[$variant_meta])* $variant,)*
        }

        impl $enum {
            /// All variants, in the order of their declaration.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the name by which users know the variant, for example in commands, settings and metrics.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}
