//! Adds the v3 ranges of roles to the v2 API's documents, which list only v2 patterns.

use quorate_client::v3::{Client, ErrorKind, KeyRange};
use quorate_core::store::{Auth, Grant, Role};
use quorate_proto as pb;
use quorate_proto::permission::Type;
use serde_json::{Value, json};

use crate::error::Result;
use crate::options::Options;
use crate::output::printable_bytes;

pub(crate) async fn add(options: &Options, document: &mut Value) -> Result<()> {
    let client = options.v3_client().await?.without_retries();
    let mut pending = vec![document];
    while let Some(value) = pending.pop() {
        if let Some(name) = value["role"].as_str() {
            let patterns = serde_json::from_value(value["permissions"]["kv"].clone());
            let ranges = ranges(&client, name, &patterns.unwrap_or_default()).await?;
            if !ranges.is_empty() && value["permissions"].is_object() {
                let list = |has_access: fn(&Grant) -> bool| -> Vec<_> {
                    let granted = ranges.iter().filter(|range| has_access(range));
                    let granted = granted.map(|it| KeyRange::new(&it.key, &it.range_end));
                    granted.map(|it| printable_bytes(&it.describe())).collect()
                };
                let (read, write) = (list(|it| it.read), list(|it| it.write));
                value["permissions"]["v3"] = json!({ "read": read, "write": write });
            }
        } else if let Value::Array(items) = value {
            pending.extend(items);
        } else if let Value::Object(fields) = value {
            pending.extend(fields.values_mut());
        }
    }
    Ok(())
}

/// The permissions that v3 lists for a role, without those that stand for its patterns.
async fn ranges(client: &Client, name: &str, patterns: &Role) -> Result<Vec<Grant>> {
    if name == Auth::ROOT {
        return Ok(Vec::new());
    }
    let role = name.to_owned();
    let permissions = match client.call(pb::AuthRoleGetRequest { role }).await {
        Ok(response) => response.perm,
        // A cluster that does not serve v3 yet has no ranges.
        Err(error) if error.kind == ErrorKind::NotCapable => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let grants = permissions.iter().map(|it| {
        let (read, write) = (it.perm_type() != Type::Write, it.perm_type() != Type::Read);
        Grant::new(&it.key, &it.range_end, read, write)
    });
    let mut grants: Vec<_> = grants.collect();
    for pattern in patterns.to_grants() {
        if let Some(position) = grants.iter().position(|grant| *grant == pattern) {
            grants.remove(position);
        }
    }
    Ok(grants)
}
