//! Checks that the restored keys are still there a little later. A controller that deleted them
//! once may well do so again.

use std::time::Duration;

use quorate_client::v3::{CallError, Client};
use quorate_proto as pb;

use super::kubernetes::{Controllers, get, is_terminating};
use super::pipeline;
use super::plan::Edit;
use super::write::{Outcome, Written, requests_max};

pub(super) const fn default_wait(controllers: Controllers) -> Duration {
    Duration::from_secs(match controllers {
        Controllers::Irrelevant => 2,
        Controllers::NotSeen => 5,
        Controllers::Running => 15,
    })
}

pub(super) async fn check(
    client: &Client,
    restored: &[(&Edit, Written)],
    mut report: impl FnMut(&Edit, Outcome),
) -> Result<(), CallError> {
    let in_flight = requests_max(restored.iter().map(|it| it.0));
    let check = |(edit, written)| check_key(client, edit, written);
    let report = |(edit, _), outcome| {
        if let Some(outcome) = outcome {
            report(edit, outcome);
        }
    };
    pipeline::run(restored, in_flight, pipeline::is_timeout, check, report).await
}

async fn check_key(
    client: &Client,
    edit: &Edit,
    written: Written,
) -> Result<Option<Outcome>, CallError> {
    let Some(target) = &edit.difference.target else {
        return Ok(None);
    };
    // A key with a later `create_revision` was deleted and created anew, so it counts as deleted.
    let found = get(client, &edit.key).await?;
    if let Some(kv) = found.filter(|it| it.create_revision <= written.revision) {
        // The key exists, but Kubernetes has marked the object for deletion since it was restored.
        let is_doomed = is_terminating(&kv.value) && !is_terminating(&target.value);
        return Ok(is_doomed.then_some(Outcome::Deleted));
    }
    // The restored key is gone. If its lease is gone too (a TTL of -1), the key has expired.
    if written.lease != 0 {
        let (id, keys) = (written.lease, false);
        if client
            .call(pb::LeaseTimeToLiveRequest { id, keys })
            .await?
            .ttl
            < 0
        {
            return Ok(Some(Outcome::Expired));
        }
    }
    Ok(Some(Outcome::Deleted))
}
