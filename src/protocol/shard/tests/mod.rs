//! The rules of design section 4, on whole clusters of shards in one thread.

mod backups;
mod cluster;
mod exchanges;
mod expiring;
mod failures;
mod field;
mod filling;
mod heads;
mod inspecting;
mod joining;
mod late;
mod measuring;
mod moving;
mod overload;
mod parting;
mod ranging;
mod reaping;
mod replacing;
mod rules;
mod scanning;
mod serving;
mod slow;
mod strays;
mod stripping;
mod trees;
mod twins;
