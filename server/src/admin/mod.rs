//! Endpoints for operators and monitoring systems.

pub(crate) mod backup;
pub(crate) mod backup_log;
pub(crate) mod cluster_health;
mod collect;
pub(crate) mod debug;
pub(crate) mod du;
pub(crate) mod events;
pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod limits;
pub(crate) mod metrics;
mod own_health;
pub(crate) mod purge;
pub(crate) mod queries;
pub(crate) mod rehearsal;
pub(crate) mod sampler;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod traffic;

use http::request::Parts;
use quorate_core::RequestError;

use crate::admission::{Charge, ChargeKind, Record};
use crate::http::reply::Failure;

async fn reserve(head: &Parts, bytes: usize) -> Result<Option<Charge>, Failure> {
    let Some(record) = Record::of(head) else {
        return Ok(None);
    };
    let charge = record.reserve(ChargeKind::Brief, bytes).await;
    charge.map(Some).map_err(|it| Failure::busy(it.to_string()))
}

fn unavailable(error: RequestError) -> Failure {
    Failure::busy(error.to_string())
}
