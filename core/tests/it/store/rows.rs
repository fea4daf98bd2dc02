//! Loading a store from the rows of its checkpoint, and cloning it.

use quorate_core::store::{
    AuthEdit, ClientRequest, Command, Content, Operation, Publish, Role, Store, User, When,
};
use quorate_core::{ClusterTime, NodeId};

use crate::fixtures::{
    command, delete_key, id, next_id, seconds, set, set_slice_bytes, set_with_ttl, v2_put,
};

#[derive(Clone)]
struct EncodedRow {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// A store with every kind of v2 row, and two TTLs of five seconds.
fn sample_store() -> Store {
    let commands = [
        set_slice_bytes(200),
        set("/a/b"),
        set_with_ttl("/a/b", seconds(5)),
        v2_put("/d", Content::Directory, When::Always, Some(seconds(5))),
        set("/gone"),
        delete_key("/gone"),
        command(Operation::Publish(Publish {
            member: NodeId(7),
            name: "m".into(),
            client_urls: vec!["http://localhost:2379".into()],
        })),
        command(Operation::Authorize(vec![
            AuthEdit::User("u".into(), Some(User::default())),
            AuthEdit::Role("r".into(), Some(Role::default())),
        ])),
        set("/a/c"),
    ];
    let mut store = Store::new();
    for (index, command) in (1..).zip(commands) {
        let request_id = if index % 2 == 0 {
            ClientRequest::Opaque(format!("id{index}").as_str().into())
        } else {
            ClientRequest::Numbered {
                client: 1,
                sequence: index,
                acked: 0,
            }
        };
        let command = Command {
            client: Some(request_id),
            ..command
        };
        store
            .apply(id(index, 1), ClusterTime(index), &command)
            .unwrap();
    }
    store
}

/// The state hash of the store that `rows` load as, or `None` if they are rejected.
fn loaded_hash(rows: &[EncodedRow]) -> Option<u128> {
    let store = Store::load(rows.iter().map(|row| (&row.key, &row.value))).ok()?;
    Some(store.hash())
}

#[test]
fn corrupt_rows_are_rejected() {
    let mut store = sample_store();
    let changes = store.take_changes();
    assert!(!changes.closed.is_empty() && !changes.history.is_empty());
    let rows: Vec<_> = changes
        .encode()
        .filter_map(|(key, value)| Some(EncodedRow { key, value: value? }))
        .collect();
    assert_eq!(loaded_hash(&rows), Some(store.hash()));

    for position in 0..rows.len() {
        let mut incomplete = rows.clone();
        incomplete.remove(position);
        assert_eq!(loaded_hash(&incomplete), None, "row {position} is missing");

        let mut truncated = rows.clone();
        truncated[position].value.pop();
        assert_eq!(loaded_hash(&truncated), None, "row {position} is truncated");

        for bit in 0..rows[position].key.len() * 8 {
            let mut corrupt = rows.clone();
            corrupt[position].key[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                loaded_hash(&corrupt),
                None,
                "row {position} has a flipped key bit {bit}"
            );
        }
        for bit in 0..rows[position].value.len() * 8 {
            let mut corrupt = rows.clone();
            corrupt[position].value[bit / 8] ^= 1 << (bit % 8);
            // A number can have several encodings, so a flipped bit may leave the state unchanged.
            if let Some(hash) = loaded_hash(&corrupt) {
                assert_eq!(
                    hash,
                    store.hash(),
                    "row {position} has a flipped value bit {bit}"
                );
            }
        }
    }
}

#[test]
fn changing_a_clone_leaves_the_original_unchanged() {
    let store = sample_store();
    let mut clone = store.clone();
    let now = ClusterTime::ZERO + seconds(10);
    assert_eq!(clone.expire(next_id(store.applied()), now, 9, now), 2);
    assert_ne!(clone.hash(), store.hash());
    assert_eq!(store.hash(), store.recompute_hash());
    assert_eq!(store.lease_count(), 2);
}
