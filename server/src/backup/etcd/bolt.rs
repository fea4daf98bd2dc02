//! Counts the v3 keys in etcd's bbolt database, so that an import can say what it leaves behind.
//!
//! The file is a B+ tree of pages, with two alternating meta pages at its start. A page has a
//! 16-byte header and an array of 16-byte elements. The root's values are the buckets.

use std::collections::HashSet;
use std::io::{Read, Seek, SeekFrom};

use prost::Message;

use super::proto::KeyValue;

const MAGIC: u64 = 0xed0c_daed;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;

/// What the v3 database holds.
#[derive(Debug, Default)]
pub struct V3Summary {
    /// The number of keys that are not deleted.
    pub(super) keys: usize,
    /// The last log entry that the database contains.
    pub(super) applied: u64,
}

impl V3Summary {
    /// Scans a database. Returns `None` if it is unreadable or malformed.
    pub fn read(mut file: impl Read + Seek) -> Option<Self> {
        let unread = file.seek(SeekFrom::End(0)).ok()?;
        let mut database = Database {
            file,
            page_bytes: 0,
            unread,
        };
        let root = database.root()?;
        let (mut key_bucket, mut meta_bucket) = (None, None);
        database.scan(&root, |name, bucket| {
            match name {
                b"key" => key_bucket = Some(bucket.to_vec()),
                b"meta" => meta_bucket = Some(bucket.to_vec()),
                _ => {}
            }
            Some(())
        })?;

        let (mut live, mut applied) = (HashSet::new(), 0);
        if let Some(bucket) = key_bucket {
            database.scan(&bucket, |revision, value| {
                // A revision takes 17 bytes, and a deletion is marked by one more.
                let key = KeyValue::decode(value).ok()?.key;
                if revision.len() > 17 {
                    live.remove(&key);
                } else {
                    live.insert(key);
                }
                Some(())
            })?;
        }
        if let Some(bucket) = meta_bucket {
            database.scan(&bucket, |name, value| {
                if name == b"consistent_index" {
                    applied = u64::from_be_bytes(value.try_into().ok()?);
                }
                Some(())
            })?;
        }
        Some(Self {
            keys: live.len(),
            applied,
        })
    }
}

struct Database<F> {
    file: F,
    page_bytes: u64,
    /// No page of a tree is read twice, so this limit stops a cycle in a corrupt file.
    unread: u64,
}

impl<F: Read + Seek> Database<F> {
    /// The root bucket of the latest transaction.
    fn root(&mut self) -> Option<Vec<u8>> {
        let first = self.read(0, 80)?;
        self.page_bytes = number(&first, 24, 4)?;
        let second = self.read(self.page_bytes, 80)?;
        let valid = [first, second]
            .into_iter()
            .filter(|meta| number(meta, 16, 4) == Some(MAGIC));
        let latest = valid.max_by_key(|meta| number(meta, 64, 8))?;
        Some(latest[32..48].to_vec())
    }

    /// Visits the keys and values of a bucket in order.
    fn scan(
        &mut self,
        bucket: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Option<()>,
    ) -> Option<()> {
        let mut page = match number(bucket, 0, 8)? {
            // A small bucket carries its only page inline.
            0 => bucket.get(16..)?.to_vec(),
            id => self.page(id)?,
        };
        let mut pending = Vec::new();
        loop {
            let elements = (1..=number(&page, 10, 2)?).map(|position| position * 16);
            match number(&page, 8, 2)? {
                BRANCH => {
                    for element in elements.rev() {
                        pending.push(number(&page, element + 8, 8)?);
                    }
                }
                LEAF => {
                    for element in elements {
                        let field = |offset| number(&page, element + offset, 4);
                        let (start, key, value) = (element + field(4)?, field(8)?, field(12)?);
                        visit(slice(&page, start, key)?, slice(&page, start + key, value)?)?;
                    }
                }
                _ => return None,
            }
            let Some(next) = pending.pop() else {
                return Some(());
            };
            page = self.page(next)?;
        }
    }

    fn page(&mut self, id: u64) -> Option<Vec<u8>> {
        let offset = id.checked_mul(self.page_bytes)?;
        let mut page = self.read(offset, self.page_bytes)?;
        let overflow = number(&page, 12, 4)? * self.page_bytes;
        page.extend(self.read(offset + self.page_bytes, overflow)?);
        Some(page)
    }

    fn read(&mut self, offset: u64, length: u64) -> Option<Vec<u8>> {
        self.unread = self.unread.checked_sub(length)?;
        let mut bytes = vec![0; length.try_into().ok()?];
        self.file.seek(SeekFrom::Start(offset)).ok()?;
        self.file.read_exact(&mut bytes).ok()?;
        Some(bytes)
    }
}

fn slice(bytes: &[u8], offset: u64, length: u64) -> Option<&[u8]> {
    bytes
        .get(usize::try_from(offset).ok()?..)?
        .get(..usize::try_from(length).ok()?)
}

/// A little-endian number of `width` bytes.
fn number(bytes: &[u8], offset: u64, width: u64) -> Option<u64> {
    let digits = slice(bytes, offset, width)?.iter().rev();
    Some(digits.fold(0, |number, &digit| number << 8 | u64::from(digit)))
}
