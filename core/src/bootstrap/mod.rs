//! Static cluster bootstrap: every initial member must confirm the same record before any of them
//! campaigns, votes or serves clients.
//!
//! A majority would not be enough: a member whose disk is wiped could confirm two different
//! records, one before and one after. Each record could then have a majority, and form its own
//! cluster.

mod machine;

pub use machine::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapState, Confirmation, InitialClusterError,
};
