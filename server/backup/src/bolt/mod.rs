//! The file format of bbolt, the database in etcd's snapshots and data directories.
//!
//! The file is an array of pages that starts with two alternating meta pages. Each bucket is a B+
//! tree, and the values of the root bucket point to the other buckets. A node has a 16-byte header,
//! an array of 16-byte elements, and then their keys and values. It can span several pages. Numbers
//! are little-endian.

pub(super) mod read;
pub(super) mod write;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const META_BYTES: usize = 56;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
const BUCKET: u32 = 1;

pub(super) fn is_database(start: &[u8]) -> bool {
    start.get(HEADER_BYTES..HEADER_BYTES + 4) == Some(&MAGIC.to_le_bytes())
}

fn checksum(fields: &[u8]) -> u64 {
    fields.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::read::Database;
    use super::write::{self, Bucket, Entry};

    fn entries(count: u32) -> Vec<Entry> {
        // Every 100th value is larger than a leaf. Three of the others fit in one.
        let value = |n| vec![7; if n % 100 == 0 { 70_000 } else { 9_000 }];
        (0..count)
            .map(|n| (n.to_be_bytes().to_vec(), value(n)))
            .collect()
    }

    fn file(count: u32) -> Vec<u8> {
        let buckets = vec![Bucket::of("key", entries(count))];
        write::pages(buckets).flatten().collect()
    }

    fn read(file: &[u8]) -> Result<Vec<Entry>, String> {
        let (mut database, mut found) = (Database::open(Cursor::new(file))?, Vec::new());
        for (_, bucket) in database.buckets()? {
            database.scan(&bucket, |item| {
                let offset = usize::try_from(item.offset).unwrap();
                assert!(file[offset..].starts_with(item.value));
                found.push((item.key.to_vec(), item.value.to_vec()));
                Ok(())
            })?;
        }
        Ok(found)
    }

    #[test]
    fn trees_of_every_height_are_read_back() {
        // Around 192 entries fill 64 leaves, beyond which a second level of branches is needed.
        for count in [0, 1, 2, 10, 190, 195, 400] {
            assert!(read(&file(count)).unwrap() == entries(count), "{count}");
        }
    }

    #[test]
    fn a_cycle_is_refused() {
        let mut file = file(10);
        // The root branch is the last page. Make it its own first child.
        let root = file.len() - 4096;
        file.copy_within(root..root + 8, root + 24);
        assert!(read(&file).unwrap_err().contains("referenced twice"));
    }

    #[test]
    fn one_intact_meta_page_suffices() {
        let mut file = file(2);
        // Byte 24 of a meta page is in the page size field, which the checksum covers.
        file[24] ^= 1;
        assert!(read(&file).is_ok());
        file[4096 + 24] ^= 1;
        assert!(read(&file).unwrap_err().contains("meta page"));
    }
}
