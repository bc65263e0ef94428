//! Tests of the sequential semantics and of the join of linearizable items.
