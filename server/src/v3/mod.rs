//! The etcd v3 API, as gRPC and as JSON over the same handlers.
//!
//! `dispatch` finds a request's method in the table in `methods`. `grpc` and `json` are the two
//! wire formats. Each service has a module of handlers, which authorize their own calls.
//!
//! This module is public only for the fuzz targets. It is not a stable API.

mod api;
mod audit;
mod auth;
mod call;
mod cluster;
mod convert;
mod dispatch;
mod election;
mod error;
mod execute;
pub(crate) mod failover;
pub mod fuzzing;
mod grpc;
mod health;
mod history_monitor;
mod import;
mod json;
mod json_stream;
mod kv;
mod large_requests;
mod large_response;
mod lease;
mod lock;
mod maintenance;
mod methods;
mod metrics;
mod outdated;
mod range_stream;
mod request_summary;
mod requests;
mod response;
mod tasks;
mod waiters;
mod wake_filter;
mod watch;
mod watch_events;
mod watch_ticks;

pub(crate) use api::Api;
pub(crate) use dispatch::{refuse_unavailable, respond, start};
pub(crate) use grpc::{is_grpc, refusal as grpc_refusal};
pub(crate) use json::gateway_path;
