//! Black-box tests of the server, over real connections and on real data directories.
//!
//! `cargo test --workspace --test it` runs them. The gates in `.ci` run the ignored ones.
//!
//! A new cluster has the v2 index 2, so the first write gets index 3.

mod all_members;
mod auth;
mod backup;
mod bootstrap;
mod capacity;
mod certificates;
mod client_tls;
mod cross_site;
mod ctl;
mod dist;
mod drop_in;
mod event_streams;
mod gateway;
mod http3;
mod isolation;
mod lagging_followers;
mod lease_outages;
mod leases;
mod limits;
mod logs;
mod membership;
mod older_copy;
mod outages;
mod peer_tls;
mod probes;
mod proxy;
mod released_clusters;
mod released_data;
mod repeated_kills;
mod scenarios;
mod settings;
mod start;
mod step_aside;
mod support;
mod unknown_peers;
mod v2_improvements;
mod v3;
mod watches;
