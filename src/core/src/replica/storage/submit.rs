//! How a component starts its disk operations without knowing those of the others.

/// A queue for disk operations of type `Op`. The replica routes each result back to its component.
pub(crate) trait Submit<Op> {
    fn submit(&mut self, op: Op);
}
