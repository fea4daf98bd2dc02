//! Finds v2 directories that would expire or hide restored keys. An undo only reports them.

use bytes::Bytes;
use http::{Method, StatusCode};
use quorate_client::http1::is_quorate;
use quorate_client::v3::{self, KeyRange};
use quorate_proto as pb;

use super::plan::Edit;
use crate::client::Client;
use crate::error::Result;
use crate::event::Event;
use crate::options::Options;
use crate::output::printable_bytes;
use crate::request::{Request, clean_path};

pub(super) async fn check_expiring(client: &v3::Client, expiring: &[Bytes]) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for directory in expiring {
        if has_keys(client, directory).await? {
            problems.push(format!(
                "the directory {} has got a TTL since, and its keys will expire with it; remove \
                 the TTL with `quoratectl updatedir DIRECTORY --ttl 0`",
                printable_bytes(directory)
            ));
        }
    }
    Ok(problems)
}

pub(super) async fn check_shadowed_keys(
    options: &Options,
    client: &v3::Client,
    writes: &[&Edit],
) -> Result<Vec<String>> {
    let created = writes.iter().filter(|it| it.difference.current.is_none());
    let names = created.filter_map(|edit| str::from_utf8(&edit.key).ok());
    let (v2, mut problems) = (Client::new(options).await?, Vec::new());
    for path in names.filter(|&name| clean_path(name) == name) {
        let request = Request::key(Method::GET, path).query("quorum", true);
        let response = v2.send(request).await?;
        // etcd has separate v2 and v3 stores, so a directory cannot hide a key there.
        if !is_quorate(&response.headers) {
            break;
        }
        if response.status.is_server_error() {
            return Err(response.error());
        }
        // Any other status means that the key is gone, or v2 is off or closed to this user.
        if response.status == StatusCode::OK
            && response.json::<Event>()?.node.dir
            && !has_keys(client, path.as_bytes()).await?
        {
            problems.push(format!(
                "an empty directory hides the restored key {} from v2 clients; remove it with \
                 `quoratectl rm --recursive DIRECTORY`, and repeat the command",
                printable_bytes(path.as_bytes())
            ));
        }
    }
    Ok(problems)
}

async fn has_keys(client: &v3::Client, directory: &[u8]) -> Result<bool> {
    let request = pb::RangeRequest {
        count_only: true,
        ..KeyRange::prefix(&[directory, b"/"].concat()).request()
    };
    Ok(client.call(request).await?.count > 0)
}
