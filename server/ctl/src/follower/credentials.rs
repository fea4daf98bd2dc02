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
    /// CA bundle for verifying the source, even with --insecure-skip-tls-verify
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
    /// Only the credentials that these flags give.
    pub(crate) fn options(&self, urls: &str, options: &Options) -> Options {
        let mut source = options.for_cluster(urls);
        source.username.clone_from(&self.from_username);
        source.ca_file.clone_from(&self.from_ca_file);
        source.cert_file.clone_from(&self.from_cert_file);
        source.key_file.clone_from(&self.from_key_file);
        source.grpc.skips_verification = self.skips_verification(options);
        source.pin = Some(ClusterPin::default());
        source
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
        source.grpc.skips_verification = self.skips_verification(options);
        // etcd has no HTTP/3.
        source.http3 = false;
        source
    }

    /// `--insecure-skip-tls-verify` covers the source too, unless a CA is given for it.
    const fn skips_verification(&self, options: &Options) -> bool {
        options.grpc.skips_verification && self.from_ca_file.is_none()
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
