//! Parses etcd's flags for distributed tracing.

use http::uri::Authority;

use super::flags::Flags;
use super::otel::OtelVariables;
use super::{UsageError, values};

/// The settings of distributed tracing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceOptions {
    /// Where spans are sent.
    pub collector_url: String,
    /// The attribute `service.name`.
    pub service_name: String,
    /// The attribute `service.instance.id`.
    pub instance_id: Option<String>,
    /// How many of a million requests are traced.
    pub samples_per_million: u32,
    /// The settings from OpenTelemetry's environment variables.
    pub variables: OtelVariables,
}

impl TraceOptions {
    /// `None` if tracing is off.
    pub(super) fn check(flags: &Flags) -> Result<Option<Self>, UsageError> {
        if !flags.is_on("enable-distributed-tracing") {
            return Ok(None);
        }
        Ok(Some(Self {
            collector_url: flags.read("distributed-tracing-address", collector_url)?,
            service_name: flags.text("distributed-tracing-service-name").to_owned(),
            instance_id: flags.read_given("distributed-tracing-instance-id", |it| Ok(it.into()))?,
            samples_per_million: flags.number(
                "distributed-tracing-sampling-rate",
                values::count,
                0..=1_000_000,
            )?,
            variables: OtelVariables::default(),
        }))
    }
}

/// Accepts the usual forms of a gRPC target.
fn collector_url(target: &str) -> Result<String, String> {
    if target.starts_with("unix:") {
        return Ok(target.to_owned());
    }
    let address = target.strip_prefix("dns:///").unwrap_or(target);
    let host = if address.starts_with(':') {
        "localhost"
    } else {
        ""
    };
    match format!("{host}{address}").parse::<Authority>() {
        Ok(authority) if authority.port().is_some() => Ok(format!("http://{authority}")),
        Ok(_) | Err(_) => Err("expected HOST:PORT or unix:///PATH".to_owned()),
    }
}
