//! Static cluster bootstrap: every initial member must confirm the same record before any of them
//! campaigns, votes or serves clients.
//!
//! A majority would not be enough: two majorities of different records may share a name whose disk
//! was wiped in between, and each would serve its own cluster.

mod machine;

pub use machine::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapState, Confirmation, InitialClusterError,
};
