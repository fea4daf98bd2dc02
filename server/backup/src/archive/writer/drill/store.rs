//! A simulated bucket in memory, with fake encryption keys and injected data loss.

use std::collections::HashSet;
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age_core::format::{FileKey, Stanza};
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt as _};
use tokio::runtime::Handle;

use crate::archive::keys::{Identity, Recipients};
use crate::archive::object::path;
use crate::archive::{Archive, Object};

pub(super) struct Bucket {
    store: Arc<dyn ObjectStore>,
    runtime: Handle,
    pub(super) capacity: usize,
    pub(super) is_down: bool,
    pub(super) delay_ms: u64,
    /// One in this many writes fails although it took effect, or succeeds although it is lost.
    pub(super) unreliability: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Damage {
    Vanish,
    Truncate,
    Alter,
}

impl Bucket {
    pub(super) fn new(runtime: &Handle) -> Self {
        Self {
            store: Arc::new(InMemory::new()),
            runtime: runtime.clone(),
            capacity: usize::MAX,
            is_down: false,
            delay_ms: 50,
            unreliability: None,
        }
    }

    /// The archive as a process sees it that writes with `key`, and can read with `identities`.
    pub(super) fn open(&self, key: Option<u32>, identities: impl Iterator<Item = u32>) -> Archive {
        let recipients = |key: u32| Recipients::new(vec![Box::new(Key(key))], &key.to_string());
        Archive {
            store: Arc::clone(&self.store),
            directory: None,
            recipients: key.map(recipients).map(Arc::new),
            identities: identities.map(|it| Box::new(Key(it)) as Identity).collect(),
            runtime: self.runtime.clone(),
        }
    }

    pub(super) fn objects(&self) -> Vec<Object> {
        let archive = self.open(None, 0..0);
        let timelines = archive.timelines().expect("a listing").into_iter();
        let catalogs = timelines.map(|it| archive.catalog(it).expect("a listing"));
        catalogs.flat_map(|catalog| catalog.objects).collect()
    }

    pub(super) fn damage(&self, object: &Object, damage: Damage) {
        let (store, path) = (&self.store, path(object));
        let result = self.runtime.block_on(async {
            let mut bytes = store.get(&path).await?.bytes().await?.to_vec();
            match damage {
                Damage::Vanish => return store.delete(&path).await,
                Damage::Truncate => bytes.truncate(bytes.len() / 2),
                Damage::Alter => bytes.iter_mut().rev().take(40).for_each(|it| *it = 0),
            }
            store.put(&path, bytes.into()).await.map(drop)
        });
        result.expect("the object exists");
    }
}

/// A fake key that leaves the file key unencrypted, since real keys are slow without optimization.
struct Key(u32);

impl age::Recipient for Key {
    fn wrap_file_key(
        &self,
        file_key: &FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        let stanza = Stanza {
            tag: format!("drill-{}", self.0),
            args: Vec::new(),
            body: file_key.expose_secret().to_vec(),
        };
        Ok((vec![stanza], HashSet::new()))
    }
}

impl age::Identity for Key {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, age::DecryptError>> {
        let key = stanza.body.as_slice().try_into().ok()?;
        (stanza.tag == format!("drill-{}", self.0)).then(|| Ok(FileKey::new(Box::new(key))))
    }
}
