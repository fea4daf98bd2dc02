//! A copy-on-write B+ tree that knows the entry count and byte size of every subtree.
//!
//! A clone shares all nodes and costs O(1); a write copies only the shared nodes on its path.
//! Ranges are given as ranks (positions in key order), so counting, measuring and detaching a
//! range each cost O(log n).
//!
//! A subtree also counts its *cached* values, so that eviction can skip those that have none.
//!
//! Each node has *hints*, a compact copy of the start of its keys that narrows a search (see the
//! module `hints`), so every change to a node's items must update them. A node's *width* is its
//! number of entries or children. The parameter `displaced` is the counter behind
//! `BTree::displaced_bytes`.

mod builder;
mod hints;

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::ops::Range;
use core::{fmt, mem};

pub(super) use builder::Builder;
use hints::Hints;
pub(super) use hints::SortKey;

/// The most entries in a leaf, or children in a branch. Tests use a small one to get deep trees.
const FANOUT: usize = if cfg!(test) { 8 } else { 32 };

pub(super) trait ByteSize {
    fn byte_size(&self) -> u64 {
        0
    }

    /// Whether this is a value in memory that could be left on disk.
    fn is_cached(&self) -> bool {
        false
    }
}

/// An ordered map.
///
/// Invariants: all leaves have the same depth; only the root may be empty; no node exceeds
/// [`FANOUT`]. Small neighbors are merged on removal, but there is no minimum fill.
#[derive(Clone)]
pub(super) struct BTree<K, V> {
    root: Subtree<K, V>,
    displaced: u64,
}

#[derive(Clone, Debug)]
struct Subtree<K, V> {
    len: usize,
    bytes: u64,
    cached: usize,
    node: Arc<Node<K, V>>,
}

/// A child and its separator, which is above all keys to its left and at most its first key. The
/// separator of a branch's first child is not used.
type Child<K, V> = (K, Subtree<K, V>);

#[derive(Clone, Debug)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>, Hints),
    /// The hints leave out the first child, whose separator may be out of order.
    Branch(Vec<Child<K, V>>, Hints),
}

/// Shows only the entries, so that equal maps look equal.
impl<K, V> fmt::Debug for BTree<K, V>
where
    K: SortKey + Clone + ByteSize + fmt::Debug,
    V: Clone + ByteSize + fmt::Debug,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<K: SortKey, V> Default for BTree<K, V> {
    fn default() -> Self {
        let root = Subtree {
            len: 0,
            bytes: 0,
            cached: 0,
            node: Arc::new(Node::leaf(Vec::new())),
        };
        Self { root, displaced: 0 }
    }
}

impl<K: SortKey + Clone + ByteSize, V: Clone + ByteSize> BTree<K, V> {
    pub(super) fn from_sorted(entries: Vec<(K, V)>) -> Self {
        Self::from_leaves(Self::pack(entries, Node::leaf))
    }

    fn from_leaves(mut level: Vec<Child<K, V>>) -> Self {
        while level.len() > 1 {
            level = Self::pack(level, Node::branch);
        }
        let tree = |(_, root)| Self { root, displaced: 0 };
        level.pop().map_or_else(Self::default, tree)
    }

    fn pack<T>(items: Vec<(K, T)>, node: impl Fn(Vec<(K, T)>) -> Node<K, V>) -> Vec<Child<K, V>> {
        let mut items = items.into_iter();
        let next = || {
            let chunk: Vec<_> = items.by_ref().take(FANOUT).collect();
            Some((chunk.first()?.0.clone(), Subtree::new(node(chunk))))
        };
        core::iter::from_fn(next).collect()
    }

    pub(super) const fn len(&self) -> usize {
        self.root.len
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.root.bytes
    }

    /// Cumulative bytes overwritten, removed or copied. Its growth since a clone was taken bounds
    /// the memory that only the clone keeps alive.
    pub(super) const fn displaced_bytes(&self) -> u64 {
        self.displaced
    }

    /// Counts memory that the tree has given up without changing an entry's size.
    pub(super) const fn displace(&mut self, bytes: u64) {
        self.displaced += bytes;
    }

    pub(super) fn get<Q: SortKey + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Leaf(entries, hints) => {
                    return Some(&entries[search(entries, hints, key).ok()?].1);
                }
                Node::Branch(children, hints) => {
                    node = &children[route(children, hints, key)].1.node
                }
            }
        }
    }

    pub(super) fn contains_key<Q: SortKey + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(super) fn rank<Q: SortKey + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let (mut node, mut rank) = (&*self.root.node, 0);
        loop {
            match node {
                Node::Leaf(entries, hints) => {
                    return rank + search(entries, hints, key).unwrap_or_else(|at| at);
                }
                Node::Branch(children, hints) => {
                    let at = route(children, hints, key);
                    rank += children[..at].iter().map(|it| it.1.len).sum::<usize>();
                    node = &children[at].1.node;
                }
            }
        }
    }

    pub(super) fn bytes_before(&self, mut rank: usize) -> u64 {
        let (mut node, mut bytes) = (&*self.root.node, 0);
        loop {
            let children = match node {
                Node::Leaf(entries, _) => {
                    let sizes = entries.iter().map(|(k, v)| k.byte_size() + v.byte_size());
                    return bytes + sizes.take(rank).sum::<u64>();
                }
                Node::Branch(children, _) => children,
            };
            let mut children = children.iter().map(|child| &child.1);
            node = loop {
                match children.next() {
                    None => return bytes,
                    Some(child) if rank < child.len => break &child.node,
                    Some(child) => (rank, bytes) = (rank - child.len, bytes + child.bytes),
                }
            };
        }
    }

    pub(super) fn nth(&self, rank: usize) -> Option<&(K, V)> {
        self.root.leaf_from(rank).first()
    }

    pub(super) fn iter_from(&self, mut rank: usize) -> impl Iterator<Item = &(K, V)> {
        let leaves = core::iter::from_fn(move || {
            let entries = self.root.leaf_from(rank);
            rank += entries.len();
            (!entries.is_empty()).then_some(entries)
        });
        leaves.flatten()
    }

    /// The entries with cached values from `rank` on. Each costs at most one descent.
    pub(super) fn cached_from(&self, mut rank: usize) -> impl Iterator<Item = &(K, V)> {
        core::iter::from_fn(move || {
            let (found, entry) = self.root.next_cached(rank)?;
            rank = found + 1;
            Some(entry)
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.iter_from(0)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let mut entry = Some((key, value));
        if let Some(right) = self.root.insert(&mut entry, &mut self.displaced) {
            // The root has split. A first child's separator is unused, so any key will do.
            let left = (right.0.clone(), self.root.clone());
            self.root = Subtree::new(Node::branch(alloc::vec![left, right]));
        }
        let (_, old) = entry?;
        self.displaced += old.byte_size();
        Some(old)
    }

    /// Replaces the value of an existing key by one of the same size. That displaces only the nodes
    /// that it copies.
    pub(super) fn swap(&mut self, key: K, value: V) {
        let bytes = value.byte_size();
        let old = self.insert(key, value);
        assert_eq!(old.map(|it| it.byte_size()), Some(bytes), "another entry");
        self.displaced -= bytes;
    }

    pub(super) fn remove<Q: SortKey + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        // Removing a missing key must not copy shared nodes.
        self.get(key)?;
        let (key, value) = self.root.remove(key, &mut self.displaced)?;
        self.displaced += key.byte_size() + value.byte_size();
        self.shrink_root();
        Some(value)
    }

    /// Removes the entries with these ranks in O(log n), however many they are.
    pub(super) fn detach(&mut self, ranks: Range<usize>) -> Detached<K, V> {
        assert!(ranks.end <= self.len(), "ranks {ranks:?} are out of range");
        let mut detached = Detached {
            len: ranks.len(),
            entries: VecDeque::new(),
            subtrees: VecDeque::new(),
        };
        if ranks.is_empty() {
            return detached;
        }
        let bytes = self.bytes();
        self.root.detach(ranks, &mut detached, &mut self.displaced);
        self.displaced += bytes - self.bytes();
        self.shrink_root();
        detached
    }

    fn shrink_root(&mut self) {
        while let Node::Branch(children, _) = &*self.root.node {
            self.root = match &children[..] {
                [] => Self::default().root,
                [(_, only)] => only.clone(),
                _ => break,
            };
        }
    }
}

impl<K: SortKey + Clone + ByteSize, V: Clone + ByteSize> Subtree<K, V> {
    fn new(node: Node<K, V>) -> Self {
        let (len, bytes, cached) = node.totals();
        let node = Arc::new(node);
        Self {
            len,
            bytes,
            cached,
            node,
        }
    }

    fn unshare(&mut self, displaced: &mut u64) -> &mut Node<K, V> {
        if Arc::strong_count(&self.node) > 1 {
            *displaced += (self.node.width() * size_of::<(K, V)>()) as u64;
        }
        Arc::make_mut(&mut self.node)
    }

    /// The entries from `rank` to the end of their leaf; empty if `rank` is out of range.
    fn leaf_from(&self, mut rank: usize) -> &[(K, V)] {
        match &*self.node {
            Node::Leaf(entries, _) => entries.get(rank..).unwrap_or_default(),
            Node::Branch(children, _) => {
                for (_, child) in children {
                    if rank < child.len {
                        return child.leaf_from(rank);
                    }
                    rank -= child.len;
                }
                &[]
            }
        }
    }

    /// The first entry with a cached value from `rank` on, and its rank.
    fn next_cached(&self, rank: usize) -> Option<(usize, &(K, V))> {
        if self.cached == 0 || rank >= self.len {
            return None;
        }
        match &*self.node {
            Node::Leaf(entries, _) => {
                let mut entries = entries.iter().enumerate().skip(rank);
                entries.find(|(_, (_, value))| value.is_cached())
            }
            Node::Branch(children, _) => {
                let mut end = 0;
                children.iter().find_map(|(_, child)| {
                    let start = end;
                    end += child.len;
                    let (found, entry) = child.next_cached(rank.saturating_sub(start))?;
                    Some((start + found, entry))
                })
            }
        }
    }

    /// Takes `entry`, or exchanges values with it if its key exists; passing it by value would copy
    /// it twice at each level. Returns the new right sibling if this node had to split.
    fn insert(&mut self, entry: &mut Option<(K, V)>, displaced: &mut u64) -> Option<Child<K, V>> {
        let (key, value) = entry.as_mut()?;
        let (key_bytes, value_bytes) = (key.byte_size(), value.byte_size());
        self.cached += usize::from(value.is_cached());
        let split = match self.unshare(displaced) {
            Node::Leaf(entries, hints) => match search(entries, hints, key) {
                Ok(at) => {
                    mem::swap(&mut entries[at].1, value);
                    None
                }
                Err(at) => insert_at(entries, hints, 0, at, entry.take()?)
                    .map(|it| (it[0].0.clone(), Self::new(Node::leaf(it)))),
            },
            Node::Branch(children, hints) => {
                let at = route(children, hints, key);
                let split = children[at].1.insert(entry, displaced);
                let right = split.and_then(|child| insert_at(children, hints, 1, at + 1, child));
                right.map(|it| (it[0].0.clone(), Self::new(Node::branch(it))))
            }
        };
        match entry {
            Some((_, old)) => {
                self.bytes = self.bytes - old.byte_size() + value_bytes;
                self.cached -= usize::from(old.is_cached());
            }
            None => (self.len, self.bytes) = (self.len + 1, self.bytes + key_bytes + value_bytes),
        }
        if let Some((_, right)) = &split {
            self.len -= right.len;
            self.bytes -= right.bytes;
            self.cached -= right.cached;
        }
        split
    }

    fn remove<Q: SortKey + ?Sized>(&mut self, key: &Q, displaced: &mut u64) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let entry = match self.unshare(displaced) {
            Node::Leaf(entries, hints) => {
                let at = search(entries, hints, key).ok()?;
                hints.remove(at, 1);
                entries.remove(at)
            }
            Node::Branch(children, hints) => {
                let (at, width) = (route(children, hints, key), children.len());
                let entry = children[at].1.remove(key, displaced)?;
                if children[at].1.len == 0 {
                    children.remove(at);
                }
                Self::merge_around(children, hints, at, width, displaced);
                entry
            }
        };
        self.len -= 1;
        self.bytes -= entry.0.byte_size() + entry.1.byte_size();
        self.cached -= usize::from(entry.1.is_cached());
        Some(entry)
    }

    /// Moves a non-empty range to the end of `out`. Descends only along the range's two edges.
    fn detach(&mut self, ranks: Range<usize>, out: &mut Detached<K, V>, displaced: &mut u64) {
        match self.unshare(displaced) {
            Node::Leaf(entries, hints) => {
                hints.remove(ranks.start, ranks.len());
                // `out` yields its entries before its subtrees. Once it has a subtree, further
                // entries must be queued as a leaf to stay in key order.
                if out.subtrees.is_empty() {
                    out.entries.extend(entries.drain(ranks));
                } else {
                    let leaf = Node::leaf(entries.drain(ranks).collect());
                    out.subtrees.push_back(Arc::new(leaf));
                }
            }
            Node::Branch(children, hints) => {
                // Children inside the range move to `out` whole, and those at its ends are
                // descended into. `edge` becomes the position of the child in which the range
                // begins.
                let (mut start, mut edge, width) = (0, 0, children.len());
                children.retain_mut(|(_, child)| {
                    let clamp = |rank: usize| rank.saturating_sub(start).min(child.len);
                    let overlap = clamp(ranks.start)..clamp(ranks.end);
                    start += child.len;
                    edge += usize::from(start <= ranks.start);
                    if overlap.len() == child.len {
                        out.subtrees.push_back(child.node.clone());
                        return false;
                    }
                    if !overlap.is_empty() {
                        child.detach(overlap, out, displaced);
                    }
                    true
                });
                Self::merge_around(children, hints, edge, width, displaced);
            }
        }
        (self.len, self.bytes, self.cached) = self.node.totals();
    }

    /// Repairs a branch after a removal that began in the child at position `edge`. Merges small
    /// neighbors around that position, from right to left so that the positions stay valid. Then
    /// rebuilds the hints if the branch has fewer children than `old_width`, its earlier number.
    fn merge_around(
        children: &mut Vec<Child<K, V>>,
        hints: &mut Hints,
        edge: usize,
        old_width: usize,
        displaced: &mut u64,
    ) {
        for left in (edge.saturating_sub(1)..=edge + 1).rev() {
            Self::merge_if_small(children, left, displaced);
        }
        if children.len() < old_width {
            *hints = Hints::new(children.get(1..).unwrap_or_default());
        }
    }

    /// Merges the child at `left` with its right neighbor if the result leaves room to grow.
    fn merge_if_small(children: &mut Vec<Child<K, V>>, left: usize, displaced: &mut u64) {
        let Some([(_, a), (_, b)]) = children.get(left..left + 2) else {
            return;
        };
        if a.node.width() + b.node.width() > FANOUT * 3 / 4 {
            return;
        }
        let (separator, mut right) = children.remove(left + 1);
        let left = &mut children[left].1;
        left.len += right.len;
        left.bytes += right.bytes;
        left.cached += right.cached;
        match (left.unshare(displaced), right.unshare(displaced)) {
            (Node::Leaf(left, hints), Node::Leaf(right, _)) => {
                left.append(right);
                *hints = Hints::new(left);
            }
            (Node::Branch(left, hints), Node::Branch(right, _)) => {
                // This child is no longer the first, so it needs a valid separator.
                right[0].0 = separator;
                left.append(right);
                *hints = Hints::new(&left[1..]);
            }
            _ => unreachable!("siblings have the same depth"),
        }
    }
}

impl<K: SortKey, V> Node<K, V> {
    fn leaf(entries: Vec<(K, V)>) -> Self {
        let hints = Hints::new(&entries);
        Self::Leaf(entries, hints)
    }

    fn branch(children: Vec<Child<K, V>>) -> Self {
        let hints = Hints::new(&children[1..]);
        Self::Branch(children, hints)
    }
}

impl<K: ByteSize, V: ByteSize> Node<K, V> {
    const fn width(&self) -> usize {
        match self {
            Self::Leaf(entries, _) => entries.len(),
            Self::Branch(children, _) => children.len(),
        }
    }

    /// The number of entries, their size, and the number of cached values.
    fn totals(&self) -> (usize, u64, usize) {
        match self {
            Self::Leaf(entries, _) => {
                let sizes = entries.iter().map(|(k, v)| k.byte_size() + v.byte_size());
                let cached = entries.iter().filter(|(_, value)| value.is_cached());
                (entries.len(), sizes.sum(), cached.count())
            }
            Self::Branch(children, _) => {
                children
                    .iter()
                    .fold((0, 0, 0), |(len, bytes, cached), (_, child)| {
                        (len + child.len, bytes + child.bytes, cached + child.cached)
                    })
            }
        }
    }
}

/// Like `binary_search`: the position of `key`, or else the position at which to insert it.
/// It is inlined with its helpers, because the calls would cost a tenth of a lookup.
#[inline(always)]
fn search<K: Borrow<Q>, Q: SortKey + ?Sized, T>(
    items: &[(K, T)],
    hints: &Hints,
    key: &Q,
) -> Result<usize, usize> {
    let Range { start, end } = hints.candidates(key, items.len());
    let found = items[start..end].binary_search_by(|item| item.0.borrow().cmp(key));
    found.map(|at| start + at).map_err(|at| start + at)
}

#[inline(always)]
fn route<K: Borrow<Q>, Q: SortKey + ?Sized, T>(
    children: &[(K, T)],
    hints: &Hints,
    key: &Q,
) -> usize {
    search(&children[1..], hints, key).map_or_else(|at| at, |at| at + 1)
}

/// Inserts `item` at position `at`. If the node overflows, splits off its upper part and returns
/// it. `first_hinted` is the first position that the hints cover: 0 in a leaf, 1 in a branch.
fn insert_at<K: SortKey, T>(
    items: &mut Vec<(K, T)>,
    hints: &mut Hints,
    first_hinted: usize,
    at: usize,
    item: (K, T),
) -> Option<Vec<(K, T)>> {
    if items.len() == items.capacity() {
        // Grow a little at a time. `Vec`'s doubling would waste up to half of the store's memory.
        items.reserve_exact(FANOUT / 4);
    }
    items.insert(at, item);
    if items.len() <= FANOUT {
        hints.insert(&items[first_hinted..], at - first_hinted);
        return None;
    }
    // An insert at the very end suggests ascending keys. Those never return to the left node, so
    // leave it nearly full.
    let kept = if at == FANOUT {
        FANOUT * 7 / 8
    } else {
        FANOUT / 2
    };
    let right = items.split_off(kept);
    items.shrink_to_fit();
    *hints = Hints::new(&items[first_hinted..]);
    Some(right)
}

/// Entries removed from a tree, in key order. Iterating frees their nodes one at a time.
#[derive(Clone, Debug)]
pub(super) struct Detached<K, V> {
    len: usize,
    entries: VecDeque<(K, V)>,
    subtrees: VecDeque<Arc<Node<K, V>>>,
}

impl<K: Clone, V: Clone> Detached<K, V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn peek(&mut self) -> Option<&K> {
        while self.entries.is_empty() {
            match Arc::unwrap_or_clone(self.subtrees.pop_front()?) {
                Node::Leaf(entries, _) => self.entries = entries.into(),
                Node::Branch(children, _) => {
                    for (_, child) in children.into_iter().rev() {
                        self.subtrees.push_front(child.node);
                    }
                }
            }
        }
        self.entries.front().map(|(key, _)| key)
    }
}

impl<K: Clone, V: Clone> Iterator for Detached<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.peek()?;
        self.len -= 1;
        self.entries.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    impl ByteSize for u16 {
        fn byte_size(&self) -> u64 {
            u64::from(*self)
        }

        fn is_cached(&self) -> bool {
            self.is_multiple_of(5)
        }
    }

    impl SortKey for u16 {}

    impl ByteSize for Vec<u8> {}

    impl SortKey for Vec<u8> {
        fn sort_bytes(&self) -> Option<&[u8]> {
            Some(self)
        }
    }

    /// A byte string in the same order as `number`. Neighbors differ before, within or after their
    /// heads, or only in the number of trailing zeros.
    fn name(number: u16) -> Vec<u8> {
        let [high, low] = number.to_be_bytes();
        let mut name = alloc::vec![high, low / 64];
        name.extend(core::iter::repeat_n(b'/', usize::from(low / 64) * 4));
        name.push(low / 4);
        name.extend(core::iter::repeat_n(0, usize::from(low % 4) * 3));
        name
    }

    struct Shape {
        depth: usize,
        nodes: usize,
    }

    fn check_shape<K: ByteSize>(tree: &Subtree<K, u16>) -> Shape {
        assert_eq!((tree.len, tree.bytes, tree.cached), tree.node.totals());
        assert!(tree.node.width() <= FANOUT);
        let Node::Branch(children, _) = &*tree.node else {
            return Shape { depth: 1, nodes: 1 };
        };
        assert!(children.iter().all(|(_, child)| child.len > 0));
        let shapes: Vec<_> = children
            .iter()
            .map(|(_, child)| check_shape(child))
            .collect();
        let depth = shapes[0].depth;
        assert!(
            shapes.iter().all(|shape| shape.depth == depth),
            "all leaves have the same depth"
        );
        let nodes: usize = shapes.iter().map(|shape| shape.nodes).sum();
        Shape {
            depth: depth + 1,
            nodes: nodes + 1,
        }
    }

    fn assert_equal(tree: &BTree<Vec<u8>, u16>, model: &BTreeMap<Vec<u8>, u16>) {
        check_shape(&tree.root);
        assert!(tree.iter().map(|(key, value)| (key, value)).eq(model));
        for rank in [0, model.len() / 3, model.len()] {
            let cached = tree.iter_from(rank).filter(|(_, value)| value.is_cached());
            assert!(tree.cached_from(rank).eq(cached));
        }
        let mut bytes = 0;
        for (rank, (key, value)) in model.iter().enumerate() {
            assert_eq!((tree.get(key), tree.rank(key)), (Some(value), rank));
            assert_eq!(tree.nth(rank), Some(&(key.clone(), *value)));
            assert_eq!(tree.bytes_before(rank), bytes);
            bytes += key.byte_size() + value.byte_size();
        }
        assert_eq!(tree.nth(model.len()), None);
        assert_eq!(tree.bytes_before(model.len()), bytes);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn matches_btreemap_and_leaves_clones_unchanged(
            initial in vec(0..1000_u16, 0..900),
            steps in vec((0..10_u8, 0..1000_u16, 0..400_u16), 0..80),
        ) {
            let mut model: BTreeMap<_, _> = initial.into_iter().map(|key| (name(key), 1)).collect();
            let mut tree = BTree::from_sorted(model.clone().into_iter().collect());
            let mut clones = Vec::new();
            for (kind, key, number) in steps {
                let keys = (key..key + number).step_by(usize::from(number % 7 + 1)).map(name);
                let (start, end) = (name(key), name(key + number));
                match kind {
                    0..=2 => for key in keys {
                        assert_eq!(tree.insert(key.clone(), number), model.insert(key, number));
                    },
                    3 => for key in keys.rev() {
                        assert_eq!(tree.insert(key.clone(), number), model.insert(key, number));
                    },
                    4..=6 => for key in keys {
                        assert_eq!(tree.remove(&key), model.remove(&key));
                    },
                    7 | 8 => {
                        let mut removed = model.split_off(&start);
                        model.append(&mut removed.split_off(&end));
                        let detached = tree.detach(tree.rank(&start)..tree.rank(&end));
                        assert_eq!(detached.len(), removed.len());
                        assert!(detached.eq(removed));
                    }
                    _ => clones.push((tree.clone(), model.clone())),
                }
                check_shape(&tree.root);
            }
            assert_equal(&tree, &model);
            assert!(tree.detach(0..model.len()).eq(model));
            assert_equal(&tree, &BTreeMap::new());
            for (tree, model) in &clones {
                assert_equal(tree, model);
            }
        }
    }

    #[test]
    fn detaching_a_range_moves_whole_subtrees() {
        let mut tree = BTree::from_sorted((0..30_000_u16).map(|key| (key, 0_u16)).collect());
        let depth = check_shape(&tree.root).depth;
        let detached = tree.detach(3..29_990);
        assert!(detached.entries.len() + detached.subtrees.len() <= 2 * depth * FANOUT);
        assert_eq!(tree.len(), 13);
    }

    #[test]
    fn sparse_nodes_are_merged() {
        let mut tree = BTree::from_sorted((0..4096_u16).map(|key| (key, 0_u16)).collect());
        for key in (0..4096_u16).filter(|key| key % 16 != 0) {
            tree.remove(&key);
        }
        let nodes = check_shape(&tree.root).nodes;
        assert!(nodes < tree.len() / 2, "{nodes} nodes");
    }
}
