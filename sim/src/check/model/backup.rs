//! Computes the records of a backup of the model, including the fields that no read shows.

use quorate_core::store::backup::{self, Record};
use quorate_core::store::{Path, Value};

use super::{Model, Node};

impl Model {
    /// In any order. `Record::Directory::explicit` is not tracked, and always false.
    pub(crate) fn backup_records(&self) -> Vec<Record> {
        let has_v3 = self.v3.revision > 0;
        let mut records = Vec::from_iter(has_v3.then_some(Record::Revision(self.v3.revision)));
        for path in self.paths().filter(|path| !path.is_root()) {
            let Some(found) = self.node(path) else {
                continue;
            };
            let node = self.backup_node(path, found);
            records.push(match found.value.clone() {
                Some(_) if has_v3 => continue,
                Some(value) => Record::Key {
                    node,
                    version: self.writes_since_creation(path, found),
                    value,
                },
                None if self.transient.contains(path) => Record::TransientDirectory(node),
                None => Record::Directory {
                    node,
                    explicit: false,
                },
            });
        }
        records.extend(self.v3.all(self.v3.revision).map(|kv| Record::Kv {
            node: self.node_of_key(&kv.key),
            by_v2: self.written_by_v2.contains(&kv.key),
            kv: kv.clone(),
        }));
        let leases = self.v3.leases(self.applied());
        records.extend(leases.map(|(id, lease)| Record::Lease {
            id,
            granted: lease.granted.as_secs().cast_signed(),
            remaining: lease.deadline.since(self.clock),
        }));
        records
    }

    /// The number of changes to `path` since `node` was created, which is the key's v3 version.
    pub(super) fn writes_since_creation(&self, path: &Path, node: &Node) -> u64 {
        let since = self
            .changes
            .iter()
            .rev()
            .take_while(|it| it.index >= node.created);
        since.filter(|it| it.path == *path).count() as u64
    }

    /// The v2 fields of a v3 key, or `None` if the key is not a valid v2 path.
    fn node_of_key(&self, key: &Value) -> Option<backup::Node> {
        let path = Path::new(key)?;
        Some(self.backup_node(&path, &self.key_node(&path)?))
    }

    fn backup_node(&self, path: &Path, node: &Node) -> backup::Node {
        backup::Node {
            path: path.clone(),
            created: node.created,
            modified: node.modified,
            ttl: node.lease.map(|lease| lease.deadline.since(self.clock)),
        }
    }
}
