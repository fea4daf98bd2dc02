//! Maps the paths and values of a history to small integers, which the search compares cheaply.

use std::collections::BTreeMap;

use quorate_core::store::{Path, Value};

/// An interned path. The root is 0.
pub(super) type PathId = usize;

/// An interned value. The empty value is 0.
pub(super) type ValueId = usize;

/// A bit set of paths in one partition. It may overapproximate, because the last bit stands for all
/// paths without a bit of their own.
pub(super) type PathSet = u128;

/// The bit that stands for all paths without a bit of their own.
pub(super) const SHARED_BIT: PathSet = 1 << 127;

pub(super) const ROOT: PathId = 0;

pub(super) const EMPTY: ValueId = 0;

/// The length of an in-order key's name. There are too many such keys to give each a bit.
pub(super) const IN_ORDER_NAME_LEN: usize = 20;

#[derive(Clone, Debug)]
pub(super) struct PathInfo {
    pub(super) path: Path,
    pub(super) is_hidden: bool,
    /// Its ancestors from the top down, without the root.
    pub(super) ancestors: Vec<PathId>,
    /// Sorted by name, once [`Interner::finish`] was called.
    pub(super) children: Vec<PathId>,
    /// Its top-level ancestor, or itself for the root and top-level paths.
    pub(super) top: PathId,
    pub(super) bit: PathSet,
    pub(super) ancestry: PathSet,
    pub(super) subtree: PathSet,
}

#[derive(Clone, Debug)]
pub(super) struct Interner {
    infos: Vec<PathInfo>,
    paths: BTreeMap<Path, PathId>,
    bits_used: BTreeMap<PathId, u32>,
    single_partition: bool,
    values: BTreeMap<Value, ValueId>,
}

impl Interner {
    pub(super) fn new(single_partition: bool) -> Self {
        let root = PathInfo {
            path: Path::root(),
            is_hidden: false,
            ancestors: Vec::new(),
            children: Vec::new(),
            top: ROOT,
            bit: 1,
            ancestry: 1,
            subtree: 1,
        };
        Self {
            infos: vec![root],
            paths: BTreeMap::from([(Path::root(), ROOT)]),
            bits_used: BTreeMap::new(),
            single_partition,
            values: BTreeMap::from([(Value::default(), EMPTY)]),
        }
    }

    pub(super) fn intern_value(&mut self, value: &Value) -> ValueId {
        if let Some(&id) = self.values.get(value) {
            return id;
        }
        let id = self.values.len();
        self.values.insert(value.clone(), id);
        id
    }

    pub(super) fn intern_path(&mut self, path: &Path) -> PathId {
        if let Some(&id) = self.paths.get(path) {
            return id;
        }
        let parent = path.parent().expect("the root is always interned");
        let parent = self.intern_path(&parent);
        let id = self.infos.len();
        let mut ancestors = self.infos[parent].ancestors.clone();
        if parent != ROOT {
            ancestors.push(parent);
        }
        let top = ancestors.first().copied().unwrap_or(id);
        // Bit 0 is the root's.
        let bits_used = self
            .bits_used
            .entry(if self.single_partition { ROOT } else { top })
            .or_insert(1);
        // A name that starts with `?` is the placeholder for an in-order key of unknown name.
        let is_in_order_key =
            path.name().len() == IN_ORDER_NAME_LEN || path.name().starts_with(b"?");
        let bit = if is_in_order_key || *bits_used == SHARED_BIT.trailing_zeros() {
            SHARED_BIT
        } else {
            *bits_used += 1;
            1 << (*bits_used - 1)
        };
        self.infos[parent].children.push(id);
        self.infos.push(PathInfo {
            path: path.clone(),
            is_hidden: path.name().starts_with(b"_"),
            top,
            ancestors,
            children: Vec::new(),
            bit,
            ancestry: bit | self.infos[parent].ancestry,
            subtree: bit,
        });
        self.paths.insert(path.clone(), id);
        id
    }

    /// Sorts the children and computes the subtree sets. Call once all paths are interned.
    pub(super) fn finish(&mut self) {
        for id in (0..self.infos.len()).rev() {
            // Descendants have higher IDs, so their sets are complete.
            let mut children = std::mem::take(&mut self.infos[id].children);
            children.sort_by(|&a, &b| self.infos[a].path.cmp(&self.infos[b].path));
            let subtrees = children.iter().map(|&child| self.infos[child].subtree);
            self.infos[id].subtree |= subtrees.fold(0, |all, subtree| all | subtree);
            self.infos[id].children = children;
        }
    }

    pub(super) fn find(&self, path: &Path) -> Option<PathId> {
        self.paths.get(path).copied()
    }

    pub(super) fn find_value(&self, value: &Value) -> Option<ValueId> {
        self.values.get(value).copied()
    }

    pub(super) fn find_top(&self, path: &Path) -> Option<PathId> {
        let mut top = path.clone();
        while let Some(parent) = top.parent().filter(|parent| !parent.is_root()) {
            top = parent;
        }
        self.find(&top)
    }

    pub(super) fn info(&self, id: PathId) -> &PathInfo {
        &self.infos[id]
    }

    pub(super) fn len(&self) -> usize {
        self.infos.len()
    }
}
