//! Tests of the client against fake nodes with the real transport and in-memory storage.

mod registers;
mod repeats;
mod requests;
mod routing;
mod scans;
mod sessions;
mod watches;
