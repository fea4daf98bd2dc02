//! Types, module paths and names of earlier releases, kept so that existing programs compile.

pub(crate) mod app_handlers;
pub(crate) mod app_state;
pub(crate) mod backend;

#[doc(hidden)]
pub use quorate_backup as backup;
#[doc(hidden)]
pub use quorate_client as client;
#[doc(hidden)]
pub use quorate_client::kubernetes::rollout;
#[cfg(feature = "ctl")]
#[doc(hidden)]
pub use quorate_load as load;

pub use crate::admin::health;
pub use crate::auth::passwords;
pub use crate::http::reply;
pub use crate::net::dns;

#[doc(hidden)]
pub mod proto {
    pub use quorate_proto::*;

    /// The message without its later field `version`, so that struct literals still compile.
    #[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
    pub struct SnapshotResponse {
        #[prost(message, optional, tag = "1")]
        pub header: Option<ResponseHeader>,
        #[prost(uint64, tag = "2")]
        pub remaining_bytes: u64,
        #[prost(bytes = "bytes", tag = "3")]
        pub blob: bytes::Bytes,
    }
}

#[doc(hidden)]
pub mod about {
    pub use crate::admin::debug::{log_level, variables};
    pub use crate::config::ETCD_VERSION;
    pub use crate::version::serve as version;
}

#[doc(hidden)]
pub mod access {
    pub use crate::config::{Hosts, Origins};
    pub use crate::http::access::{AccessPolicy as Gatekeeper, OverTls};
}

pub(crate) mod authorization {
    pub use crate::auth::authorize::{Denied, Permit as Leave, claimed, is_outdated};
}

#[doc(hidden)]
pub mod app {
    pub use crate::compat::app_state::App;
    pub use crate::config::BODY_BYTES_MAX;
}

#[doc(hidden)]
pub mod args {
    pub use crate::config::{
        BootstrapMethod as Way, ClientTls, Cluster, Invocation as Asked, Listen, LocalReads,
        LogFormat, Options, ProxyOptions as Proxying, Trust, UsageError, parse, parse_members,
    };
}

#[doc(hidden)]
pub mod body {
    pub use crate::http::body::{Aborted as Cut, Body};
    pub use crate::http::body_reader::{BodyError as IntakeError, BodyReader as Intake, pass_over};
}

#[doc(hidden)]
pub mod counts {
    pub use crate::telemetry::counters::{Counters as Counts, Open};
}

#[doc(hidden)]
pub mod entrance {
    pub use crate::router::{Backend as Inside, Router as Entrance};
}

#[doc(hidden)]
pub mod logging {
    pub use crate::telemetry::logging::{FlushGuard as Written, LogLevel, start};
}

#[doc(hidden)]
pub mod metrics {
    pub use crate::admin::metrics::serve;
    pub use crate::telemetry::register;
}

#[doc(hidden)]
pub mod process {
    pub use crate::telemetry::process::ProcessMetrics as Process;
}

#[doc(hidden)]
pub mod progress {
    pub use crate::telemetry::timing::{
        Kind, Phases, RequestTimer as Progress, SlowRequests, Times,
    };
}

#[doc(hidden)]
pub mod socket {
    pub use crate::http::lenient::{Answering, Heard, LenientStream as Socket, Turn};
}

#[doc(hidden)]
pub mod seldom {
    pub type Seldom = quorate_runtime::LogThrottle;
}
