//! Decides whether `auth enable` without `--api` should use v2 or v3. v2's leaves guests their
//! role, which in quorate also covers keys that v3 clients write. v3's refuses guests.

use quorate_backup::format::Reader;
use quorate_core::store::backup::Record;
use serde_json::Value;

use crate::client::{Client, Request};
use crate::error::Result;
use crate::snapshot::download;

/// Returns the reason to use v3 and so refuse guests, or `None` if the command should use v2.
///
/// etcdctl has defaulted to v3 since 3.4. When run under that name against a cluster that uses v3,
/// the command admits guests only if the cluster has v2 keys or guest permissions.
pub(crate) async fn reason_to_refuse(client: &Client, is_etcdctl: bool) -> Result<Option<String>> {
    if !client.is_quorate() {
        return Ok(None);
    }
    let mut prefixes = guest_prefixes(client).await?;
    let mut uses_v2 = !prefixes.is_empty();
    if prefixes.is_empty() {
        prefixes.push("/".to_owned());
    }
    // Only a backup tells which API wrote a key.
    let backup = match download::start(client).await {
        Ok(backup) => backup,
        Err(error) if error.is_transient() => return Err(error),
        // The server has no v3 API, or has authentication and will refuse this user again.
        Err(_) => return Ok(None),
    };
    let reason = backup.process(move |body| {
        let mut has_v3 = false;
        for record in Reader::new(body)? {
            let record = record?;
            has_v3 |= matches!(record, Record::Revision(_));
            if let Record::Kv { kv, by_v2, .. } = record {
                uses_v2 |= by_v2;
                if !by_v2 && prefixes.iter().any(|it| kv.key.starts_with(it.as_bytes())) {
                    let key = kv.key.escape_ascii().to_string();
                    let reason = format!("v2 guests would reach v3 keys such as {key:.200}");
                    return Ok(Some(reason));
                }
            }
        }
        let reason = "v2 guests would reach the keys that v3 clients write";
        Ok((is_etcdctl && has_v3 && !uses_v2).then(|| reason.to_owned()))
    });
    reason.await
}

/// The key prefixes that the guest role can access. A guest may list a directory recursively, so a
/// pattern without `*` counts as a prefix too.
async fn guest_prefixes(client: &Client) -> Result<Vec<String>> {
    let response = client.send(Request::get("/v2/auth/roles/guest")).await?;
    let role: Value = response.json().unwrap_or_default();
    let lists = ["read", "write"].map(|access| role["permissions"]["kv"][access].as_array());
    let patterns = lists.into_iter().flatten().flatten();
    let prefix = |pattern: &str| pattern.trim_end_matches('*').max("/").to_owned();
    Ok(patterns.filter_map(Value::as_str).map(prefix).collect())
}
