//! Stores each distinct value once and identifies it by number.

use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub(super) struct $name(u32);

        impl Id for $name {
            fn at(position: usize) -> Self {
                Self(u32::try_from(position).expect("the number of values fits u32"))
            }

            fn position(self) -> usize {
                self.0 as usize
            }
        }
    )*};
}

ids! {
    /// A state of the whole cluster.
    StateId,
    MemberStateId,
    CheckerStateId,
    MessageId,
    /// A set of messages in flight to one member.
    InboxId,
}

/// A position in a list of values. It is small, because millions of states consist of such IDs.
pub(super) trait Id: Copy {
    fn at(position: usize) -> Self;
    fn position(self) -> usize;
}

/// Values of type `T`, which are equal if their keys `K` are.
#[derive(Debug)]
pub(super) struct Interned<I, K, T: ?Sized> {
    ids: HashMap<K, I>,
    values: Vec<Rc<T>>,
}

impl<I: Id, K: Eq + Hash, T: ?Sized> Interned<I, K, T> {
    pub(super) fn new() -> Self {
        Self {
            ids: HashMap::new(),
            values: Vec::new(),
        }
    }

    pub(super) fn intern(&mut self, key: K, item: impl FnOnce() -> Rc<T>) -> I {
        *self.ids.entry(key).or_insert_with(|| {
            self.values.push(item());
            I::at(self.values.len() - 1)
        })
    }

    pub(super) fn get(&self, id: I) -> &Rc<T> {
        &self.values[id.position()]
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}
