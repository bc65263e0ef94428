//! `Query` and `Scan`.
