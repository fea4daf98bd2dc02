//! The etcd v3 API, as gRPC and as JSON over the same handlers.
//!
//! `dispatch` finds a request's method in the table in `methods`. `serve` admits the call and
//! applies its deadline, and `invoke` runs its handler from `services`. `wire` decodes the
//! request and encodes the response.

mod api;
mod audit;
mod call;
mod dispatch;
mod error;
mod execute;
pub(crate) mod failover;
pub(crate) mod fuzzing;
mod history_monitor;
mod invoke;
mod methods;
mod metrics;
mod report;
mod request_summary;
mod serve;
mod services;
mod tasks;
mod wire;

pub(crate) use api::Api;
pub(crate) use dispatch::{refuse_unavailable, respond_grpc, respond_json, start};
pub(crate) use wire::grpc::{is_grpc, refusal as grpc_refusal};
pub(crate) use wire::json::gateway_path;
