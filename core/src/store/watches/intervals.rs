//! Finds the watches whose range contains a key, in O(log n) for each range found.
//!
//! Ranges form an interval tree: an AVL tree ordered by range, in which each node knows the highest
//! end below it. Balancing by height keeps clients from choosing ranges that make it deep.
//!
//! A node's children are indexed by *side*: 0 has the lower ranges and 1 the higher, so `1 - side`
//! is the opposite side.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::ids::WatchId;
use crate::store::Value;
use crate::store::v3::KeyRange;

#[derive(Clone, Debug, Default)]
pub(super) struct Intervals {
    single_keys: BTreeMap<Value, BTreeSet<WatchId>>,
    ranges: Tree,
}

type Tree = Option<Box<Node>>;

#[derive(Clone, Debug)]
struct Node {
    range: KeyRange,
    watches: BTreeSet<WatchId>,
    children: [Tree; 2],
    height: u8,
    highest_end: Value,
}

impl Intervals {
    pub(super) fn insert(&mut self, range: &KeyRange, watch: WatchId) {
        if range.end.is_empty() {
            let watches = self.single_keys.entry(range.key.clone()).or_default();
            watches.insert(watch);
        } else {
            self.ranges = Some(insert(self.ranges.take(), range, watch));
        }
    }

    pub(super) fn remove(&mut self, range: &KeyRange, watch: WatchId) {
        if !range.end.is_empty() {
            self.ranges = self.ranges.take().and_then(|it| remove(it, range, watch));
        } else if let Some(watches) = self.single_keys.get_mut(&range.key) {
            watches.remove(&watch);
            if watches.is_empty() {
                self.single_keys.remove(&range.key);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.single_keys.is_empty() && self.ranges.is_none()
    }

    /// Appends the watches that contain `key` to `found`, until it holds `limit`.
    pub(super) fn find(&self, key: &[u8], limit: usize, found: &mut Vec<WatchId>) {
        if let Some(watches) = self.single_keys.get(key) {
            found.extend(watches.iter().take(limit.saturating_sub(found.len())));
        }
        find(self.ranges.as_deref(), key, limit, found);
    }
}

fn find(tree: Option<&Node>, key: &[u8], limit: usize, found: &mut Vec<WatchId>) {
    let Some(node) = tree else { return };
    // Skip a subtree whose ranges all end at or before `key`. `(false, key)` is `key` as a finite
    // bound, which is below every unbounded end.
    if found.len() >= limit || bound(&node.highest_end) <= (false, key) {
        return;
    }
    let [lower, higher] = &node.children;
    find(lower.as_deref(), key, limit, found);
    if *node.range.key <= *key {
        if node.range.reaches(key) {
            found.extend(node.watches.iter().take(limit - found.len()));
        }
        find(higher.as_deref(), key, limit, found);
    }
}

/// A sort key for range ends: whether the end is `\0`, which means no bound, and then its bytes.
fn bound(end: &[u8]) -> (bool, &[u8]) {
    (end == [0], end)
}

fn insert(tree: Tree, range: &KeyRange, watch: WatchId) -> Box<Node> {
    let Some(mut node) = tree else {
        return Box::new(Node {
            range: range.clone(),
            watches: BTreeSet::from([watch]),
            children: [None, None],
            height: 1,
            highest_end: range.end.clone(),
        });
    };
    match range.cmp(&node.range) {
        Ordering::Equal => _ = node.watches.insert(watch),
        order @ (Ordering::Less | Ordering::Greater) => {
            let child = &mut node.children[usize::from(order.is_gt())];
            *child = Some(insert(child.take(), range, watch));
        }
    }
    balance(node)
}

fn remove(mut node: Box<Node>, range: &KeyRange, watch: WatchId) -> Tree {
    match range.cmp(&node.range) {
        Ordering::Equal => _ = node.watches.remove(&watch),
        order @ (Ordering::Less | Ordering::Greater) => {
            let child = &mut node.children[usize::from(order.is_gt())];
            *child = child.take().and_then(|it| remove(it, range, watch));
        }
    }
    // The range has lost its last watch. Replace its node with the next higher one.
    if node.watches.is_empty() {
        let [lower, higher] = node.children;
        let Some(higher) = higher else { return lower };
        let (mut successor, higher) = split_first(higher);
        successor.children = [lower, higher];
        node = successor;
    }
    Some(balance(node))
}

fn split_first(mut node: Box<Node>) -> (Box<Node>, Tree) {
    let Some(lower) = node.children[0].take() else {
        let higher = node.children[1].take();
        return (node, higher);
    };
    let (first, lower) = split_first(lower);
    node.children[0] = lower;
    (first, Some(balance(node)))
}

/// Restores the invariants of a node whose children differ in height by at most two.
fn balance(mut node: Box<Node>) -> Box<Node> {
    for side in [0, 1] {
        if node.height_of(side) > node.height_of(1 - side) + 1 {
            // This side is too tall. If its inner grandchild is the taller one, AVL needs a double
            // rotation, so rotate the child first.
            node.children[side] = node.children[side].take().map(|child| {
                match child.height_of(1 - side) > child.height_of(side) {
                    true => rotate(child, 1 - side),
                    false => child,
                }
            });
            return rotate(node, side);
        }
    }
    node.summarize();
    node
}

fn rotate(mut node: Box<Node>, side: usize) -> Box<Node> {
    let mut root = node.children[side].take().expect("it is the higher side");
    node.children[side] = root.children[1 - side].take();
    node.summarize();
    root.children[1 - side] = Some(node);
    root.summarize();
    root
}

impl Node {
    fn height_of(&self, side: usize) -> u8 {
        self.children[side].as_ref().map_or(0, |it| it.height)
    }

    fn summarize(&mut self) {
        self.height = 1 + self.height_of(0).max(self.height_of(1));
        let ends = self.children.iter().flatten().map(|it| &it.highest_end);
        let highest = ends.fold(&self.range.end, |a, b| {
            core::cmp::max_by_key(a, b, |&end| bound(end))
        });
        self.highest_end = highest.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn lookups_agree_with_a_list() {
        let mut rng = Rng::new(1);
        let byte = |rng: &mut Rng| [rng.next_u64().to_le_bytes()[0] % 32];
        let (mut intervals, mut list) = (Intervals::default(), BTreeMap::new());
        for _ in 0..5_000 {
            let watch = WatchId(rng.below(200));
            if let Some(range) = list.remove(&watch) {
                intervals.remove(&range, watch);
            } else {
                let (key, end) = (byte(&mut rng), byte(&mut rng));
                let range = KeyRange::new(&key, if end[0] > 27 { &[] } else { &end });
                intervals.insert(&range, watch);
                list.insert(watch, range);
            }
            let (key, mut found) = (byte(&mut rng), Vec::new());
            intervals.find(&key, usize::MAX, &mut found);
            found.sort_unstable();
            let expected = list.iter().filter(|(_, range)| range.contains(&key));
            assert!(found.iter().eq(expected.map(|(watch, _)| watch)));
        }
        for (watch, range) in list {
            intervals.remove(&range, watch);
        }
        assert!(intervals.is_empty());
    }

    #[test]
    fn ascending_ranges_leave_the_tree_shallow() {
        let mut intervals = Intervals::default();
        for n in 0..4_000_u64 {
            intervals.insert(&KeyRange::new(&n.to_be_bytes(), b"\0"), WatchId(n));
        }
        assert_eq!(intervals.ranges.map(|root| root.height), Some(12));
    }
}
