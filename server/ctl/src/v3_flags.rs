//! The connection flags that only etcdctl v3 has, for the commands outside `v3`.

use std::time::Duration;

use clap::Args;
use quorate_util::values;

use crate::options::{Options, parse_timeout, variable};

/// etcd closes connections that ping more often, so gRPC's Go client has this minimum too.
pub(crate) const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

// They are hidden, because the help takes their descriptions from the v3 commands.
#[derive(Args)]
pub(crate) struct V3Flags {
    #[arg(long, global = true, hide = true)]
    insecure_skip_tls_verify: bool,
    #[arg(long, global = true, hide = true, value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<bool>,
    #[arg(long, global = true, hide = true)]
    auth_jwt_token: Option<String>,
    #[arg(long, global = true, hide = true, value_parser = parse_timeout)]
    keepalive_time: Option<Duration>,
    #[arg(long, global = true, hide = true, value_parser = parse_timeout)]
    keepalive_timeout: Option<Duration>,
    #[arg(long = "max-request-bytes", global = true, hide = true)]
    max_request: Option<u64>,
    #[arg(long = "max-recv-bytes", global = true, hide = true)]
    max_recv: Option<u64>,
}

impl V3Flags {
    /// Adds the flags to `options`, and with `reads_variables` also their variables. An invalid
    /// variable is ignored, because earlier releases did not read it for these commands.
    pub(crate) fn apply(self, options: &mut Options, reads_variables: bool) {
        let text = |name| variable(name).filter(|_| reads_variables);
        let switch = |name| values::boolean(&text(name)?).ok();
        let time = |flag: Option<Duration>, name| flag.or_else(|| parse_timeout(&text(name)?).ok());
        options.grpc.skips_verification =
            self.insecure_skip_tls_verify || switch("INSECURE_SKIP_TLS_VERIFY") == Some(true);
        options.prefers_tls = options.grpc.skips_verification
            || self.insecure_transport.or(switch("INSECURE_TRANSPORT")) == Some(false);
        if options.username.is_none() {
            let flag = self.auth_jwt_token.filter(|it| !it.is_empty());
            options.token = flag.or(text("AUTH_JWT_TOKEN"));
        }
        options.timeout = time(options.timeout_flag, "DIAL_TIMEOUT").unwrap_or(Options::TIMEOUT);
        options.total_timeout =
            time(options.total_timeout_flag, "COMMAND_TIMEOUT").unwrap_or(Options::TOTAL_TIMEOUT);
        if let Some(interval) = time(self.keepalive_time, "KEEPALIVE_TIME") {
            options.grpc.ping_interval = interval.max(PING_INTERVAL_MIN);
        }
        if let Some(timeout) = time(self.keepalive_timeout, "KEEPALIVE_TIMEOUT") {
            options.grpc.ping_timeout = timeout;
        }
    }
}
