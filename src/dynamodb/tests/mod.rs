//! Tests of whole requests, on a store in memory.
