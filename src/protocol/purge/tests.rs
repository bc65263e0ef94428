//! Tests of the purge tracker.
