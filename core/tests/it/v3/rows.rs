//! Tests loading a store from corrupt rows of a cluster format with v3.

use quorate_core::store::Store;

use super::requests::put;
use super::test_store::TestStore;
use crate::fixtures::{seconds, set_with_ttl};

/// The state hash covers rows as they are encoded again, so it misses the fields that a store does
/// not keep in memory.
#[test]
fn a_flipped_bit_is_detected_even_in_an_unused_field() {
    let mut db = TestStore::new();
    db.run(put("a", "1")).unwrap();
    db.write(set_with_ttl("/b", seconds(5)));
    let rows = Vec::from_iter(db.store.encode());
    Store::load(rows.clone()).unwrap();

    let mut undetected = Vec::new();
    for (position, (key, row)) in rows.iter().enumerate() {
        for byte in 0..row.len() {
            let mut corrupt = rows.clone();
            corrupt[position].1[byte] ^= 2;
            if Store::load(corrupt).is_ok() {
                undetected.push(format!("byte {byte} of {}", key.escape_ascii()));
            }
        }
    }
    assert_eq!(undetected, [] as [String; 0]);
}
