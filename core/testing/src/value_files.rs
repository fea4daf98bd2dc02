//! Keeps the large values that a store has left on disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::store::{
    Loader, Store, Stored, Unreadable, Value, ValueFiles, ValueRef, ValueSource,
};

use crate::disk::Checkpoint;

/// The value files of one store.
#[derive(Debug, Default)]
pub struct Files {
    values: BTreeMap<ValueRef, Value>,
    /// Whether every read fails.
    pub are_corrupt: AtomicBool,
}

impl ValueFiles for Files {
    fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>> {
        let read = |reference| match self.are_corrupt.load(Ordering::Relaxed) {
            true => Err(Unreadable("values/0000000000 is corrupt".to_owned())),
            false => Ok(self.values[reference].clone()),
        };
        references.iter().map(read).collect()
    }
}

impl Checkpoint {
    /// Loads the store as a start does. From cluster format 6 on, its large values are then cold.
    ///
    /// # Panics
    /// Panics if nothing has been written.
    #[must_use]
    pub fn load_cold(&self) -> (Store, Arc<Files>) {
        let (mut loader, mut files) = (Loader::default(), Files::default());
        for (key, row) in &self.rows {
            let file = |value: &Stored| {
                let reference = value.reference()?;
                files.values.insert(reference, value.resident().ok()?);
                Some(Stored::filed(reference, None))
            };
            loader.add_filing(key, row, file).expect("the row loads");
        }
        let (mut store, files) = (loader.finish().expect("the rows load"), Arc::new(files));
        store.set_source(ValueSource::new(files.clone()));
        (store, files)
    }
}
