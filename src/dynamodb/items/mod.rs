//! The write path, and the operations on single items and batches.
