//! The files and flags of a server with client TLS.

use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_client::GrpcClient;
use quorate_client::Trust;

use crate::support::authority::{Authority, Pair, replace};
use crate::support::caller::TlsClient;
use crate::support::cluster::Cluster;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;

pub(crate) const HTTPS: &str = "--listen-client-urls=https://127.0.0.1:0";
/// Serves plaintext and TLS on one port.
pub(crate) const BOTH: &str = "--listen-client-urls=http://127.0.0.1:0,https://127.0.0.1:0";

/// A CA's certificate in the file `ca`, and a server's certificate and key in `cert` and `key`.
pub(crate) struct TlsFiles {
    pub(crate) authority: Authority,
    scratch: Scratch,
}

impl TlsFiles {
    pub(crate) fn new() -> Self {
        let files = Self {
            authority: Authority::new("one"),
            scratch: Scratch::new(),
        };
        files.replace("ca", &files.authority.pem());
        files.install(&files.authority.sign("server", |_| {}));
        files
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    pub(crate) fn replace(&self, name: &str, text: &str) {
        replace(&self.path(name), text);
    }

    pub(crate) fn install(&self, (cert, key): &Pair) {
        self.replace("key", key);
        self.replace("cert", cert);
    }

    /// `--FLAG=PATH`, with the path of the file `name`.
    pub(crate) fn flag(&self, flag: &str, name: &str) -> String {
        format!("--{flag}={}", self.path(name).display())
    }

    pub(crate) fn flags(&self, more: &[&str]) -> Vec<String> {
        let pair = [self.flag("cert-file", "cert"), self.flag("key-file", "key")];
        let more = more.iter().map(|&flag| flag.to_owned());
        pair.into_iter().chain(more).collect()
    }

    pub(crate) async fn serve(&self, more: &[&str]) -> TestServer {
        TestServer::start(&borrowed(&self.flags(more))).await
    }

    /// Like [`Self::serve`], as a process.
    pub(crate) fn start(&self, more: &[&str]) -> Process {
        Process::start(&self.path("data"), &borrowed(&self.flags(more)))
    }

    /// Saves a client's certificate and key as `NAME-cert` and `NAME-key`, and returns their paths.
    pub(crate) fn save(&self, name: &str, (cert, key): Pair) -> (PathBuf, PathBuf) {
        let paths = ["cert", "key"].map(|part| self.path(&format!("{name}-{part}")));
        replace(&paths[0], &cert);
        replace(&paths[1], &key);
        paths.into()
    }

    pub(crate) fn grpc_client(
        &self,
        address: SocketAddr,
        pair: Option<(PathBuf, PathBuf)>,
    ) -> GrpcClient {
        let trusted_ca = Some(self.path("ca"));
        GrpcClient::new(&format!("https://{address}"), &Trust { pair, trusted_ca }).expect("TLS")
    }

    /// Starts member 0 of `cluster` with mutual TLS, and returns its URL.
    pub(crate) fn run_member(&self, cluster: &mut Cluster) -> String {
        let url = format!("https://{}", cluster.addresses()[0]);
        let urls = ["listen", "advertise"].map(|verb| format!("--{verb}-client-urls={url}"));
        cluster.set_flags(
            0,
            self.flags(&[&self.flag("ca-file", "ca"), &urls[0], &urls[1]]),
        );
        cluster.run(0);
        url
    }

    pub(crate) fn tls_client(&self) -> TlsClient {
        TlsClient::new(&self.authority.pem())
    }
}

pub(crate) fn borrowed(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}
