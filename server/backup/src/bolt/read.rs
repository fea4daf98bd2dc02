//! Scans the buckets of a bbolt file, one node at a time. The work is linear in the file's size,
//! whatever the file holds.

use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::mem;

use super::{
    BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META_BYTES, VERSION, checksum,
};

/// The page sizes of the systems that etcd runs on.
const PAGE_SIZES: [u64; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];

/// The latest transaction of a file. Each bucket can be scanned once.
pub(crate) struct Database<F> {
    file: F,
    meta: Meta,
    /// Whether each page has been read. A page belongs to one node, so a second visit means a cycle
    /// or a shared subtree.
    visited: Vec<bool>,
}

struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

pub(crate) enum Bucket {
    Page(u64),
    /// A small bucket is stored in its parent's value.
    Inline(Node),
}

#[derive(Clone)]
pub(crate) struct Node {
    bytes: Vec<u8>,
    offset: u64,
}

pub(crate) struct Item<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// The position of the value in the file.
    pub(crate) offset: u64,
    is_bucket: bool,
}

impl<F: Read + Seek> Database<F> {
    pub(crate) fn open(mut file: F) -> Result<Self, String> {
        let length = file.seek(SeekFrom::End(0)).map_err(|it| it.to_string())?;
        let first = Meta::read(&mut file, 0)?;
        let mut second = None;
        // The second meta page is one page into the file. If the first is corrupt, the page size is
        // unknown, so try each.
        for size in PAGE_SIZES {
            if second.is_none() && first.as_ref().is_none_or(|first| first.page_bytes == size) {
                second = Meta::read(&mut file, size)?.filter(|meta| meta.page_bytes == size);
            }
        }
        // A crash can tear one meta page. Like bbolt, then use the other.
        let latest = first.into_iter().chain(second);
        let meta = latest.max_by_key(|meta| meta.transaction);
        let meta = meta.ok_or("the database has no intact meta page")?;
        if meta.pages > length / meta.page_bytes {
            return Err(format!(
                "the database is truncated: it has {length} bytes instead of {}",
                meta.pages.saturating_mul(meta.page_bytes)
            ));
        }
        let pages = usize::try_from(meta.pages).map_err(|it| it.to_string())?;
        Ok(Self {
            file,
            meta,
            visited: vec![false; pages],
        })
    }

    pub(crate) const fn transaction(&self) -> u64 {
        self.meta.transaction
    }

    /// The size without the unused space at the end of the file.
    pub(crate) const fn size(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    pub(crate) fn into_file(self) -> F {
        self.file
    }

    pub(crate) fn buckets(&mut self) -> Result<Vec<(Vec<u8>, Bucket)>, String> {
        let mut buckets = Vec::new();
        self.scan(&Bucket::Page(self.meta.root), |item| {
            // A bucket's value is its root page and a sequence number, 8 bytes each. If the root is
            // 0, an inline node follows.
            let root = number(item.value, 0, 8).zip(item.value.get(16..));
            let bucket = match root.filter(|_| item.is_bucket) {
                None => return Err("the database has a malformed bucket".to_owned()),
                Some((0, inline)) => Bucket::Inline(Node {
                    bytes: inline.to_vec(),
                    offset: item.offset + 16,
                }),
                Some((page, _)) => Bucket::Page(page),
            };
            buckets.push((item.key.to_vec(), bucket));
            Ok(())
        })?;
        Ok(buckets)
    }

    pub(crate) fn scan(
        &mut self,
        bucket: &Bucket,
        mut visit: impl FnMut(Item<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut node = match bucket {
            Bucket::Page(id) => self.node(*id)?,
            Bucket::Inline(node) => node.clone(),
        };
        // The pages still to visit, the next one last, and the previous key. Keys must ascend.
        let (mut pending, mut previous) = (Vec::new(), Vec::new());
        loop {
            let malformed = || format!("the database is corrupt at offset {}", node.offset);
            if node.is(BRANCH) {
                pending.extend(node.children().ok_or_else(malformed)?.into_iter().rev());
            } else {
                for item in node.items().ok_or_else(malformed)? {
                    if *item.key <= *previous {
                        return Err(malformed());
                    }
                    item.key.clone_into(&mut previous);
                    visit(item)?;
                }
            }
            let Some(next) = pending.pop() else {
                return Ok(());
            };
            node = self.node(next)?;
        }
    }

    fn node(&mut self, id: u64) -> Result<Node, String> {
        let mut bytes = self.read_pages(id, 1)?;
        // The header has the page's ID (8 bytes), its kind (2), the number of elements (2) and the
        // number of overflow pages (4).
        if number(&bytes, 0, 8) != Some(id) {
            return Err(format!("the database is corrupt: page {id} has another ID"));
        }
        if let Some(overflow @ 1..) = number(&bytes, 12, 4) {
            bytes.extend_from_slice(&self.read_pages(id + 1, overflow)?);
        }
        let offset = id * self.meta.page_bytes;
        Ok(Node { bytes, offset })
    }

    fn read_pages(&mut self, first: u64, count: u64) -> Result<Vec<u8>, String> {
        for id in (0..count).map(|page| first.saturating_add(page)) {
            let visited = usize::try_from(id).ok();
            let problem = match visited.and_then(|id| self.visited.get_mut(id)) {
                None => "is out of range",
                Some(visited) => match mem::replace(visited, true) {
                    true => "is referenced twice",
                    false => continue,
                },
            };
            return Err(format!("the database is corrupt: page {id} {problem}"));
        }
        let size = self.meta.page_bytes;
        let mut bytes = vec![0; usize::try_from(count * size).map_err(|it| it.to_string())?];
        let sought = self.file.seek(SeekFrom::Start(first * size));
        let read = sought.and_then(|_| self.file.read_exact(&mut bytes));
        read.map_err(|error| format!("cannot read page {first}: {error}"))?;
        Ok(bytes)
    }
}

impl Meta {
    /// `None` if the page is not intact. An I/O error fails instead, because the unreadable page
    /// may be the newer of the two.
    fn read(file: &mut (impl Read + Seek), offset: u64) -> Result<Option<Self>, String> {
        let mut page = [0; HEADER_BYTES + META_BYTES + 8];
        let position = file.seek(SeekFrom::Start(offset));
        match position.and_then(|_| file.read_exact(&mut page)) {
            Ok(()) => Ok(Self::decode(&page[HEADER_BYTES..])),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The fields, by offset: magic 0, version 4, page size 8, flags 12, root page 16, sequence 24,
    /// freelist page 32, page count 40, transaction 48, checksum 56.
    fn decode(fields: &[u8]) -> Option<Self> {
        let meta = Self {
            page_bytes: number(fields, 8, 4)?,
            root: number(fields, 16, 8)?,
            pages: number(fields, 40, 8)?,
            transaction: number(fields, 48, 8)?,
        };
        // Fuzzers cannot guess checksums.
        let is_intact =
            number(fields, META_BYTES, 8)? == checksum(&fields[..META_BYTES]) || cfg!(fuzzing);
        let is_known = number(fields, 0, 4)? == u64::from(MAGIC)
            && number(fields, 4, 4)? == u64::from(VERSION)
            && PAGE_SIZES.contains(&meta.page_bytes);
        (is_intact && is_known).then_some(meta)
    }
}

impl Node {
    /// Whether the header's kind field, at offset 8, is `kind`.
    fn is(&self, kind: u16) -> bool {
        number(&self.bytes, 8, 2) == Some(kind.into())
    }

    /// The offsets of the elements. Their number is at offset 10 of the header.
    fn elements(&self) -> Option<impl Iterator<Item = usize>> {
        let count = usize::try_from(number(&self.bytes, 10, 2)?).ok()?;
        Some((0..count).map(|index| HEADER_BYTES + index * ELEMENT_BYTES))
    }

    /// The child pages of a branch, or `None` if it is malformed. A page's ID is in the last 8
    /// bytes of its element.
    fn children(&self) -> Option<Vec<u64>> {
        let child = |element| number(&self.bytes, element + 8, 8);
        let children: Option<Vec<_>> = self.elements()?.map(child).collect();
        children.filter(|children| !children.is_empty())
    }

    /// The entries of a leaf, or `None` if this is not a well-formed leaf.
    fn items(&self) -> Option<Vec<Item<'_>>> {
        let mut end = 0;
        let items = self.elements().filter(|_| self.is(LEAF))?.map(|element| {
            // An element has four 32-bit fields: flags, the distance to its key, and the lengths of
            // the key and of the value.
            let field = |at| usize::try_from(number(&self.bytes, element + at, 4)?).ok();
            // A key must start after the previous value's `end`. Otherwise many entries could share
            // the same bytes, and the work would no longer be linear in the file's size.
            let key = element.checked_add(field(4)?).filter(|&key| key >= end)?;
            let value = key.checked_add(field(8)?)?;
            end = value.checked_add(field(12)?)?;
            Some(Item {
                key: self.bytes.get(key..value)?,
                value: self.bytes.get(value..end)?,
                offset: self.offset + value as u64,
                is_bucket: number(&self.bytes, element, 4)? == u64::from(BUCKET),
            })
        });
        items.collect()
    }
}

fn number(bytes: &[u8], offset: usize, width: usize) -> Option<u64> {
    let digits = bytes.get(offset..)?.get(..width)?.iter().rev();
    Some(digits.fold(0, |number, &digit| number << 8 | u64::from(digit)))
}
