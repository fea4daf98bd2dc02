//! Maps the paths and values of a history to small integers.

use std::collections::BTreeMap;

use quorate_core::store::{Path, Value};

/// An interned path. The root is 0.
pub(super) type PathId = usize;

/// An interned value. The empty value is 0.
pub(super) type ValueId = usize;

/// A bit set of paths in one partition. It may overapproximate, because the last bit stands for all
/// paths without a bit of their own.
pub(super) type Paths = u128;

/// The bit that many paths share.
pub(super) const REST: Paths = 1 << 127;

/// The root.
pub(super) const ROOT: PathId = 0;

/// The empty value.
pub(super) const EMPTY: ValueId = 0;

/// The length of an in-order key's name. There are too many such keys to give each a bit.
pub(super) const NUMBERED: usize = 20;

/// A path and its relatives.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) path: Path,
    /// Not shown in listings of its directory.
    pub(super) hidden: bool,
    /// Its ancestors from the top down, without the root.
    pub(super) above: Vec<PathId>,
    /// In order of names, once [`Interner::sort`] was called.
    pub(super) children: Vec<PathId>,
    /// Its top-level ancestor, or itself for the root and top-level paths.
    pub(super) top: PathId,
    /// The set of only this path.
    pub(super) own: Paths,
    /// The set of this path and its ancestors.
    pub(super) way: Paths,
    /// The set of this path and its descendants, once [`Interner::sort`] was called.
    pub(super) tree: Paths,
}

/// All paths and values.
#[derive(Clone, Debug)]
pub(super) struct Interner {
    places: Vec<Place>,
    paths: BTreeMap<Path, PathId>,
    /// How many bits are in use, by partition.
    bits: BTreeMap<PathId, u32>,
    whole: bool,
    values: BTreeMap<Value, ValueId>,
}

impl Interner {
    /// Creates an interner for one partition if `whole`, or else for one per top-level name.
    pub(super) fn new(whole: bool) -> Self {
        let root = Place {
            path: Path::root(),
            hidden: false,
            above: Vec::new(),
            children: Vec::new(),
            top: ROOT,
            own: 1,
            way: 1,
            tree: 1,
        };
        Self {
            places: vec![root],
            paths: BTreeMap::from([(Path::root(), ROOT)]),
            bits: BTreeMap::new(),
            whole,
            values: BTreeMap::from([(Value::default(), EMPTY)]),
        }
    }

    pub(super) fn value(&mut self, value: &Value) -> ValueId {
        if let Some(&id) = self.values.get(value) {
            return id;
        }
        let id = self.values.len();
        self.values.insert(value.clone(), id);
        id
    }

    pub(super) fn path(&mut self, path: &Path) -> PathId {
        if let Some(&id) = self.paths.get(path) {
            return id;
        }
        let parent = path.parent().expect("the root is there from the beginning");
        let parent = self.path(&parent);
        let id = self.places.len();
        let mut above = self.places[parent].above.clone();
        if parent != ROOT {
            above.push(parent);
        }
        let top = above.first().copied().unwrap_or(id);
        // Bit 0 is the root's.
        let bits = self
            .bits
            .entry(if self.whole { ROOT } else { top })
            .or_insert(1);
        let is_numbered = path.name().len() == NUMBERED || path.name().starts_with(b"?");
        let own = if is_numbered || *bits == REST.trailing_zeros() {
            REST
        } else {
            *bits += 1;
            1 << (*bits - 1)
        };
        self.places[parent].children.push(id);
        self.places.push(Place {
            path: path.clone(),
            hidden: path.name().starts_with(b"_"),
            top,
            above,
            children: Vec::new(),
            own,
            way: own | self.places[parent].way,
            tree: own,
        });
        self.paths.insert(path.clone(), id);
        id
    }

    /// Sorts the children and computes the subtree sets. Call once all paths are interned.
    pub(super) fn sort(&mut self) {
        for id in (0..self.places.len()).rev() {
            // Descendants have higher IDs, so their sets are complete.
            let mut children = std::mem::take(&mut self.places[id].children);
            children.sort_by(|&a, &b| self.places[a].path.cmp(&self.places[b].path));
            let below = children.iter().map(|&child| self.places[child].tree);
            self.places[id].tree |= below.fold(0, |all, tree| all | tree);
            self.places[id].children = children;
        }
    }

    /// The ID of `path`, if it is interned.
    pub(super) fn find(&self, path: &Path) -> Option<PathId> {
        self.paths.get(path).copied()
    }

    /// The ID of `value`, if it is interned.
    pub(super) fn find_value(&self, value: &Value) -> Option<ValueId> {
        self.values.get(value).copied()
    }

    /// The ID of the top-level ancestor of `path`, if it is interned.
    pub(super) fn top(&self, path: &Path) -> Option<PathId> {
        let mut top = path.clone();
        while let Some(above) = top.parent().filter(|above| !above.is_root()) {
            top = above;
        }
        self.find(&top)
    }

    pub(super) fn place(&self, id: PathId) -> &Place {
        &self.places[id]
    }

    pub(super) fn len(&self) -> usize {
        self.places.len()
    }
}
