//! Reads etcd's snapshots and data directories, and writes its snapshots.
//!
//! | Files | Job |
//! |---|---|
//! | `directory`, `snapshot_file` | Open the two kinds of source |
//! | `wal`, `proto`, `replay` | Decode the log, and pass its entries to the stores |
//! | `snapshot`, `store`, `members`, `v2_records` | The v2 store, which also lists the members |
//! | `schema`, `v3_store`, `accounts`, `v3_apply`, `v3_auth` | The v3 store |
//! | `history`, `inventory` | Read the changes and the totals of a snapshot, for a move |
//! | `kv_hash` | Hash the v3 keys as etcd does |
//! | `merge` | Combine both stores into the records of a backup |
//! | `encode`, `extras` | Write a snapshot, with a bucket for what etcd lacks |

mod accounts;
mod directory;
mod encode;
mod extras;
mod history;
mod inventory;
mod kv_hash;
mod members;
mod merge;
mod proto;
mod replay;
mod schema;
mod snapshot;
mod snapshot_file;
mod store;
mod v2_records;
mod v3_apply;
mod v3_auth;
mod v3_store;
mod wal;

pub use accounts::{BCRYPT_COSTS, bcrypt_hash, grant, permission};
pub use directory::{
    CONVERTED, DIRECTORY_BACKUP, DataDir, RECEIPT, ReadOptions, Stores, has_v2_keys,
    is_own_snapshot, is_unused_restore, last_transaction, main_file, read_data_dir,
};
pub use encode::{encode, limitations};
pub use history::History;
pub use inventory::Inventory;
pub use kv_hash::KvHash;
pub use members::Peer;
pub use replay::{replay, replay_v3};
pub use snapshot::Snapshot;
pub use snapshot_file::{MoveStart, SnapshotFile};
pub use v2_records::Import;
pub use v3_store::{Storage, Totals};
pub use wal::Log;
