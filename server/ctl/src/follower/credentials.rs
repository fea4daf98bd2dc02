//! The flags with the credentials for a source.

use std::path::PathBuf;

use clap::Args;
use quorate_client::ClusterPin;

use crate::options::Options;

#[derive(Args)]
pub(crate) struct SourceCredentials {
    /// Credentials for the source; prompts for the password if it is left out
    #[arg(long, value_name = "USER[:PASSWORD]")]
    from_username: Option<String>,
    /// CA bundle for verifying the source
    #[arg(long, value_name = "FILE")]
    from_ca_file: Option<PathBuf>,
    /// Client certificate for the source
    #[arg(long, value_name = "FILE")]
    from_cert_file: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE")]
    from_key_file: Option<PathBuf>,
}

impl SourceCredentials {
    pub(crate) fn options(&self, urls: &str, options: &Options) -> Options {
        let mut options = options.for_cluster(urls);
        options.username.clone_from(&self.from_username);
        options.ca_file.clone_from(&self.from_ca_file);
        options.cert_file.clone_from(&self.from_cert_file);
        options.key_file.clone_from(&self.from_key_file);
        options.pin = Some(ClusterPin::default());
        options
    }

    /// The global credentials, with those replaced that these flags give. An exact copy has the
    /// users of its source, and normally its CA.
    pub(crate) fn or_global(&self, urls: &str, options: &Options) -> Options {
        let mut source = with_endpoints(options, urls);
        if self.from_cert_file.is_some() || self.from_key_file.is_some() {
            // A global password would take precedence over the certificate's user.
            source = source.anonymous();
            source.cert_file.clone_from(&self.from_cert_file);
            source.key_file.clone_from(&self.from_key_file);
        }
        if self.from_username.is_some() {
            source = source.anonymous();
            source.username.clone_from(&self.from_username);
        }
        source.ca_file = self.from_ca_file.clone().or(source.ca_file);
        source
    }
}

/// The same credentials, for the one cluster at `urls`.
pub(crate) fn with_endpoints(options: &Options, urls: &str) -> Options {
    Options {
        endpoints: Some(urls.to_owned()),
        discovery_srv: None,
        no_sync: true,
        pin: Some(ClusterPin::default()),
        ..options.clone()
    }
}
