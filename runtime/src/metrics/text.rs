//! Converts the registry's `OpenMetrics` output to Prometheus text format 0.0.4, as etcd serves.

use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;

/// The content type of [`encode`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const TOTAL: &str = "_total";

/// Counters that etcd names without that suffix.
const COUNTERS_WITHOUT_SUFFIX: &[&str] = &[
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_success",
    "etcd_server_health_failures",
    "etcd_server_health_success",
];

/// Encodes `registry` in text format 0.0.4.
#[must_use]
pub fn encode(registry: &Registry) -> String {
    let mut open_metrics = String::new();
    text::encode(&mut open_metrics, registry).expect("a String takes everything");
    convert_to_text_format(&open_metrics)
}

/// Converts `OpenMetrics` text to text format 0.0.4, in which a counter's `HELP` and `TYPE` lines
/// use the sample's full name, and there are no `UNIT` or `EOF` lines.
fn convert_to_text_format(open_metrics: &str) -> String {
    let mut output = String::with_capacity(open_metrics.len());
    let mut help = None;
    let mut omits_suffix = false;
    for line in open_metrics.lines() {
        if line.starts_with("# HELP ") {
            // The name in this line depends on the metric's type, which is on the next line.
            help = Some(line);
        } else if let Some(described) = line.strip_prefix("# TYPE ") {
            let (name, kind) = described.split_once(' ').expect("a name and a kind");
            omits_suffix = COUNTERS_WITHOUT_SUFFIX.contains(&name);
            let suffix = if kind == "counter" && !omits_suffix {
                TOTAL
            } else {
                ""
            };
            if let Some(text) = help.take().and_then(|help| help.splitn(4, ' ').nth(3)) {
                output.extend(["# HELP ", name, suffix, " ", text, "\n"]);
            }
            output.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with("# ") {
            let without_suffix = omits_suffix.then(|| line.split_once(TOTAL)).flatten();
            let (name, rest) = without_suffix.unwrap_or((line, ""));
            output.push_str(name);
            output.push_str(rest);
            output.push('\n');
        }
    }
    output
}
