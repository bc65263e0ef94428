//! The client against nodes that are made of the real transport and a map in memory.

mod repeats;
mod requests;
mod routing;
mod scans;
mod sessions;
mod timing;
