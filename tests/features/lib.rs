//! An empty crate that gives the tests of each crate the dependencies that `make run` has already compiled.
//!
//! Cargo derives a dependency's features from the selected packages, so `cargo test -p CRATE` would compile dozens of
//! dependencies again with fewer features. Every crate therefore has this one as a dev-dependency, which adds nothing
//! to the builds of its users. `tests/tidy.rs` reports a missing feature.
