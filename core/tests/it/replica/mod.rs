//! Tests of the whole replica, through `handle_input` and `poll_output`.

mod auth_revision;
mod availability;
mod checkpoints;
mod cold_values;
mod elections;
mod expiry;
mod follower_commit;
mod forwarding;
mod join;
mod membership;
mod outages;
mod pacing;
mod pipelining;
mod policy;
mod read_index;
mod requests;
mod rollback;
mod shutdown;
mod snapshots;
mod step_aside;
mod throttle;
mod watches;
