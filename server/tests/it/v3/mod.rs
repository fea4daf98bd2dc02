//! Tests of the v3 API over gRPC and JSON.

mod admin;
mod admission;
mod auth;
mod bursts;
mod codegen;
mod compression;
mod fairness;
mod flags;
mod floods;
mod gateway;
mod jwt;
mod keepalives;
mod kv;
mod locks;
mod logins;
mod memory;
mod monitoring;
mod pauses;
mod permissions;
mod raw_http2;
mod security_log;
mod transport;
mod watch;
mod websocket;

// The tests import these with `super::*`.
use std::net::SocketAddr;

use base64::Engine as _;
use bytes::Bytes;
use quorate_client::GrpcClient;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Streaming};

use crate::support::client::Client;
use crate::support::cluster::TIMEOUT;
use crate::support::errors;
use crate::support::v3::*;
