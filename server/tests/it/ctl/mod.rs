//! Tests of quoratectl against real clusters. `tests/interop/etcdctl` compares it with etcdctl.

mod access;
mod bench;
mod clocks;
mod commands;
mod doctor;
mod failover;
mod health;
mod history;
mod limits;
mod locks;
mod long_calls;
mod members;
mod one_cluster;
pub(crate) mod purge;
mod selection;
mod setup;
mod setup_update;
mod undo;
mod undo_model;
mod usage;
mod v3_outages;
mod v3_subtrees;

use crate::support::ctl::{
    Ctl, Finished, Running, TIMEOUT, with_client, with_cluster, with_server,
};
