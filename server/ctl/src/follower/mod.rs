//! The parts with which `import --from-v3` and `move` copy from a running cluster.

pub(crate) mod cluster;
pub(crate) mod credentials;
pub(crate) mod leases;
pub(crate) mod policy;

/// The most small requests that are in flight at a time.
pub(crate) const CONCURRENCY: usize = 128;

/// Names the first few keys for a message, unless there are none.
pub(crate) fn name_keys(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<String> {
    let mut keys = keys.into_iter();
    let names = keys
        .by_ref()
        .take(5)
        .map(|key| key.as_ref().escape_ascii().to_string());
    let names: Vec<_> = names.map(|name| format!("{name:.200}")).collect();
    match keys.count() {
        0 => (!names.is_empty()).then(|| names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}
