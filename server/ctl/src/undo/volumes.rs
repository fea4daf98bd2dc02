//! Finds restored Kubernetes volume claims whose data is gone. An undo restores only the objects,
//! and the reclaim policy `Delete` removes a volume's data soon after its claim.

use prost::Message;
use quorate_client::v3::{CallError, Client, ErrorKind};
use serde_json::Value;

use super::kubernetes::{decode, get, is_terminating};
use super::plan::Edit;
use crate::output::printable_bytes;

const CLAIMS: &[u8] = b"/persistentvolumeclaims/";

pub(super) async fn find_lost(client: &Client, writes: &[&Edit]) -> Result<Vec<String>, CallError> {
    let mut problems = Vec::new();
    for edit in writes {
        let Some((at, target)) =
            memchr::memmem::find(&edit.key, CLAIMS).zip(edit.difference.target.as_ref())
        else {
            continue;
        };
        let Some(name) = volume_name(&target.value) else {
            continue;
        };
        let key = [&edit.key[..at], b"/persistentvolumes/", name.as_bytes()].concat();
        let restored = writes
            .iter()
            .find(|it| it.key == key)
            .map(|it| &it.difference);
        let is_lost = match restored.and_then(|it| Some((it.target.as_ref()?, &it.current))) {
            // Restoring the volume's object does not bring its data back.
            Some((target, None)) => Volume::read(&target.value).deletes_data(),
            Some((_, Some(current))) => is_reclaimed(&current.value),
            None => match get(client, &key).await {
                Err(error) if error.kind == ErrorKind::PermissionDenied => continue,
                found => found?.is_none_or(|it| is_reclaimed(&it.value)),
            },
        };
        if is_lost {
            problems.push(format!(
                "Kubernetes has deleted the volume {} of the claim {}, or has begun to; its data \
                 needs a backup of the volume",
                printable_bytes(name.as_bytes()),
                printable_bytes(&edit.key[at + CLAIMS.len()..]),
            ));
        }
    }
    Ok(problems)
}

fn volume_name(claim: &[u8]) -> Option<String> {
    let name = match serde_json::from_slice::<Value>(claim) {
        Ok(json) => json["spec"]["volumeName"].as_str()?.to_owned(),
        Err(_) => decode::<Claim>(claim)?.spec?.volume_name,
    };
    Some(name).filter(|it| !it.is_empty())
}

/// Whether a provisioner has been told to delete a volume's data.
fn is_reclaimed(value: &[u8]) -> bool {
    let volume = Volume::read(value);
    let phase = volume.status.as_ref().map_or("", |it| &it.phase);
    volume.deletes_data() && (phase == "Released" || is_terminating(value))
}

#[derive(Message)]
struct Claim {
    #[prost(message, optional, tag = "2")]
    spec: Option<ClaimSpec>,
}

#[derive(Message)]
struct ClaimSpec {
    #[prost(string, tag = "3")]
    volume_name: String,
}

#[derive(Message)]
struct Volume {
    #[prost(message, optional, tag = "2")]
    spec: Option<VolumeSpec>,
    #[prost(message, optional, tag = "3")]
    status: Option<VolumeStatus>,
}

#[derive(Message)]
struct VolumeSpec {
    #[prost(string, tag = "5")]
    reclaim_policy: String,
}

#[derive(Message)]
struct VolumeStatus {
    #[prost(string, tag = "1")]
    phase: String,
}

impl Volume {
    /// The fields are empty if the object is encrypted.
    fn read(value: &[u8]) -> Self {
        let Ok(json) = serde_json::from_slice::<Value>(value) else {
            return decode(value).unwrap_or_default();
        };
        let text = |field: &Value| field.as_str().unwrap_or_default().to_owned();
        let reclaim_policy = text(&json["spec"]["persistentVolumeReclaimPolicy"]);
        let phase = text(&json["status"]["phase"]);
        Self {
            spec: Some(VolumeSpec { reclaim_policy }),
            status: Some(VolumeStatus { phase }),
        }
    }

    fn deletes_data(&self) -> bool {
        let policy = self.spec.as_ref().map(|it| it.reclaim_policy.as_str());
        matches!(policy, Some("Delete" | "Recycle"))
    }
}
