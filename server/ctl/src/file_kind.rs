//! Recognizes files that were given to the wrong command, and names the right one.

use quorate_backup::etcd::SnapshotFile;

/// The magic numbers of gzip, zstd, xz, bzip2 and zip.
const COMPRESSED: [&[u8]; 5] = [
    b"\x1f\x8b",
    b"\x28\xb5\x2f\xfd",
    b"\xfd7zXZ",
    b"BZh",
    b"PK\x03\x04",
];

pub(crate) fn advice(start: &[u8]) -> Option<&'static str> {
    if start.starts_with(b"quorate backup\n") {
        Some("this is a backup; restore it with `quoratectl snapshot restore`")
    } else if COMPRESSED.iter().any(|magic| start.starts_with(magic)) {
        Some("the file is compressed; decompress it first")
    } else if SnapshotFile::is_start(start) {
        Some("this is an etcd v3 snapshot; restore it with `quoratectl snapshot restore`")
    } else {
        None
    }
}
