//! Reads OpenTelemetry's standard variables. As its specification asks, an invalid value is ignored
//! with a warning. No warning quotes a value, because headers hold secrets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use quorate_client::Trust;

use super::warnings::Warnings;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OtelVariables {
    /// The values are marked as sensitive, so they are not printed.
    pub headers: HeaderMap,
    pub attributes: BTreeMap<String, String>,
    /// Any of these files turns TLS on.
    pub trust: Trust,
    pub timeout: Option<Duration>,
    pub delay: Option<Duration>,
    pub batch_spans: Option<usize>,
}

/// The variables that have not been read yet.
struct Unread<'a>(BTreeMap<&'a str, &'a OsString>, &'a mut Warnings);

impl OtelVariables {
    pub(super) fn read(environment: &[(OsString, OsString)], warnings: &mut Warnings) -> Self {
        let set = environment.iter().filter(|(_, value)| !value.is_empty());
        let named = set.filter_map(|(name, it)| Some((name.to_str()?.strip_prefix("OTEL_")?, it)));
        let mut unread = Unread(named.collect(), warnings);
        let mut path = |name| unread.for_exporter(name, |it| Some(PathBuf::from(it)));
        // Half of a pair must not mean plaintext. Its file then has to hold both parts.
        let (cert, key) = (path("CLIENT_CERTIFICATE"), path("CLIENT_KEY"));
        let variables = Self {
            trust: Trust {
                pair: cert.clone().or(key.clone()).zip(key.or(cert)),
                trusted_ca: path("CERTIFICATE"),
            },
            headers: unread.for_exporter("HEADERS", headers).unwrap_or_default(),
            attributes: unread
                .take("RESOURCE_ATTRIBUTES", pairs)
                .unwrap_or_default(),
            // Zero means no limit.
            timeout: (unread.for_exporter("TIMEOUT", milliseconds))
                .map(|it| if it.is_zero() { Duration::MAX } else { it }),
            delay: unread.take("BSP_SCHEDULE_DELAY", milliseconds),
            batch_spans: unread.take("BSP_MAX_EXPORT_BATCH_SIZE", |it| it.parse().ok()),
        };
        let Unread(others, warnings) = unread;
        if !others.is_empty() {
            let names = Vec::from_iter(others.into_keys()).join(", OTEL_");
            warnings.push(format!(
                "ignoring variables that have no effect on tracing: OTEL_{names}"
            ));
        }
        variables
    }
}

impl Unread<'_> {
    fn take<T>(&mut self, name: &str, parse: fn(&str) -> Option<T>) -> Option<T> {
        let parsed = self
            .0
            .remove(name)?
            .to_str()
            .and_then(|it| parse(it.trim()));
        if parsed.is_none() {
            self.1
                .push(format!("ignoring OTEL_{name}: its value is invalid"));
        }
        parsed
    }

    /// The variable for traces replaces the one for all signals.
    fn for_exporter<T>(&mut self, name: &str, parse: fn(&str) -> Option<T>) -> Option<T> {
        let general = self.take(&format!("EXPORTER_OTLP_{name}"), parse);
        self.take(&format!("EXPORTER_OTLP_TRACES_{name}"), parse)
            .or(general)
    }
}

fn milliseconds(text: &str) -> Option<Duration> {
    Some(Duration::from_millis(text.parse::<u32>().ok()?.into()))
}

/// Parses `NAME=VALUE,NAME=VALUE`, with percent-encoding.
fn pairs(text: &str) -> Option<BTreeMap<String, String>> {
    let decode = |it: &str| Some(percent_decode_str(it.trim()).decode_utf8().ok()?.into());
    let items = text.split(',').filter(|it| !it.trim().is_empty());
    let parsed = items.map(|item| {
        let (name, value) = item.split_once('=').filter(|it| !it.0.trim().is_empty())?;
        decode(name).zip(decode(value))
    });
    parsed.collect()
}

fn headers(text: &str) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, mut value) in pairs(text)? {
        let name = HeaderName::try_from(name).ok()?;
        if name.as_str().ends_with("-bin") {
            // gRPC's encoding of binary metadata.
            value = BASE64_STANDARD_NO_PAD.encode(value);
        }
        let mut value = HeaderValue::try_from(value).ok()?;
        value.set_sensitive(true);
        headers.try_insert(name, value).ok()?;
    }
    Some(headers)
}
