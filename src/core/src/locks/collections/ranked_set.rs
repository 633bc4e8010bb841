//! An ordered set that also finds an element's rank in O(log n): a treap whose nodes know the size of
//! their subtree (Seidel and Aragon, "Randomized Search Trees", 1996).

use std::cmp::Ordering;

use slab::Slab;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::wheel::NIL;

struct Node<T> {
    value: T,
    /// No child has a higher one. Random priorities keep the tree shallow.
    priority: u32,
    size: u32,
    left: u32,
    right: u32,
}

pub struct RankedSet<T> {
    nodes: Slab<Node<T>>,
    root: u32,
    seed: u64,
}

impl<T: Copy + Ord> RankedSet<T> {
    /// `seed` should be secret, so that clients cannot unbalance the tree.
    pub fn new(seed: u64) -> Self {
        Self {
            nodes: Slab::new(),
            root: NIL,
            seed,
        }
    }

    pub fn len(&self) -> usize {
        self.size(self.root) as usize
    }

    /// Adds a value that is not in the set.
    pub fn insert(&mut self, value: T) {
        self.seed = self.seed.wrapping_add(1);
        let node = Node {
            value,
            priority: xxh3_64_with_seed(&[], self.seed) as u32,
            size: 1,
            left: NIL,
            right: NIL,
        };
        let id = self.nodes.insert(node) as u32;
        let (lower, higher) = self.split(self.root, value);
        let lower = self.join(lower, id);
        self.root = self.join(lower, higher);
    }

    /// Removes a value that is in the set.
    pub fn remove(&mut self, value: T) {
        self.root = self.remove_from(self.root, value);
    }

    /// The number of elements below `value`, and the first one that is not.
    pub fn seek(&self, value: T) -> (u32, Option<T>) {
        let (mut tree, mut rank, mut next) = (self.root, 0, None);
        while let Some(node) = self.nodes.get(tree as usize) {
            if node.value < value {
                (tree, rank) = (node.right, rank + self.size(node.left) + 1);
            } else {
                (tree, next) = (node.left, Some(node.value));
            }
        }
        (rank, next)
    }

    fn remove_from(&mut self, tree: u32, value: T) -> u32 {
        let Node { left, right, .. } = self.nodes[tree as usize];
        let (left, right) = match value.cmp(&self.nodes[tree as usize].value) {
            Ordering::Less => (self.remove_from(left, value), right),
            Ordering::Greater => (left, self.remove_from(right, value)),
            Ordering::Equal => {
                self.nodes.remove(tree as usize);
                return self.join(left, right);
            }
        };
        self.link(tree, left, right)
    }

    /// Returns the trees of the elements below `value`, and of the others.
    fn split(&mut self, tree: u32, value: T) -> (u32, u32) {
        let Some(&Node {
            value: pivot,
            left,
            right,
            ..
        }) = self.nodes.get(tree as usize)
        else {
            return (NIL, NIL);
        };
        if pivot < value {
            let (lower, higher) = self.split(right, value);
            (self.link(tree, left, lower), higher)
        } else {
            let (lower, higher) = self.split(left, value);
            (lower, self.link(tree, higher, right))
        }
    }

    /// Every element of `lower` must be below those of `higher`.
    fn join(&mut self, lower: u32, higher: u32) -> u32 {
        match (
            self.nodes.get(lower as usize),
            self.nodes.get(higher as usize),
        ) {
            (None, _) => higher,
            (_, None) => lower,
            (Some(low), Some(high)) if low.priority > high.priority => {
                let (left, right) = (low.left, low.right);
                let right = self.join(right, higher);
                self.link(lower, left, right)
            }
            (_, Some(&Node { left, right, .. })) => {
                let left = self.join(lower, left);
                self.link(higher, left, right)
            }
        }
    }

    fn link(&mut self, tree: u32, left: u32, right: u32) -> u32 {
        let size = self.size(left) + 1 + self.size(right);
        let node = &mut self.nodes[tree as usize];
        (node.left, node.right, node.size) = (left, right, size);
        tree
    }

    fn size(&self, tree: u32) -> u32 {
        self.nodes.get(tree as usize).map_or(0, |it| it.size)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn agrees_with_counting() {
        let (mut set, mut model) = (RankedSet::new(0), BTreeSet::new());
        for step in 0..10_000 {
            let [value, probe, ..] = xxh3_64_with_seed(&[], step).to_le_bytes();
            if model.remove(&value) {
                set.remove(value);
            } else {
                model.insert(value);
                set.insert(value);
            }
            let rank = model.range(..probe).count() as u32;
            assert_eq!(
                set.seek(probe),
                (rank, model.range(probe..).next().copied())
            );
        }
    }

    /// An unbalanced tree would overflow the stack.
    #[test]
    fn stays_shallow_when_used_as_a_queue() {
        let mut set = RankedSet::new(0);
        (0..100_000).for_each(|it| set.insert(it));
        (0..50_000).for_each(|it| set.remove(it));
        assert_eq!(set.seek(99_999), (49_999, Some(99_999)));
    }
}
