//! The options of `init` and `cert update`, which the directory keeps for later commands.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clap::{Args, value_parser};
use quorate_util::values;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};
use time::Duration;

use super::authority::AUTHORITY_LIFETIME;
use super::directory::Directory;
use crate::error::{Error, Result};

const FILE: &str = "ca/settings.yaml";
const LIFETIME: Duration = Duration::days(365);

#[derive(Args)]
pub(crate) struct Flags {
    /// Further names or addresses by which clients reach the members, such as a load balancer's.
    /// An empty value removes them
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = host)]
    hosts: Option<Vec<String>>,
    /// How long new certificates are valid, such as 90d [default: 365d]
    #[arg(long, value_name = "TIME", value_parser = lifetime_seconds)]
    lifetime: Option<u32>,
    /// Serve metrics and probes on this port too, without TLS
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) metrics_port: Option<u16>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Settings {
    pub(super) hosts: BTreeSet<String>,
    lifetime_seconds: Option<u32>,
    pub(super) metrics_port: Option<u16>,
    pub(super) listen_all: bool,
    /// The members that are meant to be permanent learners.
    pub(super) standby: BTreeSet<String>,
}

impl Settings {
    pub(super) fn read(directory: &Directory) -> Result<Self> {
        let Some(text) = directory.read(FILE)? else {
            return Ok(Self::default());
        };
        serde_norway::from_str(&text).map_err(|error| directory.error(FILE, error))
    }

    pub(super) fn write(&self, directory: &mut Directory) -> Result<()> {
        directory.write(FILE, serde_norway::to_string(self).map_err(Error::new)?)
    }

    pub(super) fn apply(&mut self, flags: &Flags) {
        if let Some(hosts) = &flags.hosts {
            self.hosts = hosts.iter().filter(|it| !it.is_empty()).cloned().collect();
        }
        self.lifetime_seconds = flags.lifetime.or(self.lifetime_seconds);
        self.metrics_port = flags.metrics_port.or(self.metrics_port);
    }

    pub(super) fn lifetime(&self) -> Duration {
        (self.lifetime_seconds).map_or(LIFETIME, |it| Duration::seconds(it.into()))
    }
}

/// Returns the spelling that a parsed certificate has.
fn host(text: &str) -> std::result::Result<String, String> {
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(address.to_string());
    }
    let name = text.strip_prefix("*.").unwrap_or(text);
    if text.is_empty() || DnsName::try_from(name).is_ok() && !name.ends_with('.') {
        return Ok(text.to_ascii_lowercase());
    }
    Err("expected a host name or an address, without a scheme or a port".to_owned())
}

fn lifetime_seconds(text: &str) -> std::result::Result<u32, String> {
    // A bare number would be seconds, and `6m` minutes, where people mean days and months.
    let (duration, range) = (values::duration(text)?, Duration::HOUR..AUTHORITY_LIFETIME);
    let seconds = u32::try_from(duration.as_secs()).ok();
    let is_valid = range.contains(&duration) && text.ends_with(char::is_alphabetic);
    let expected = "expected a time with a unit, such as 90d: at least 1h, and less than the 3650d \
                    of the CAs";
    seconds
        .filter(|_| is_valid)
        .ok_or_else(|| expected.to_owned())
}
