//! Incremental, encrypted backups of a cluster.
