//! Measures v3 requests over mutual TLS, and starts the members that `reconnects.rs` also uses.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use quorate_client::Trust;
use quorate_harness::free_address;
use quorate_load::{Api, Generator, Target, Workload};
use tempfile::TempDir;

use crate::contender::{Contender, about, etcd_name};
use crate::page::{method, table};
use crate::sample::Metric::{Cpu, Rate};
use crate::sample::interleave;
use crate::settings::Settings;

/// Kinds of key, as arguments of `openssl req -newkey`.
pub(crate) const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
pub(crate) const RSA_4096: &str = "rsa:4096";

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let (certificates, mut members) = (Certificates::new(P256)?, Vec::new());
    for setup in [Setup::Quorate, Setup::Etcd, Setup::EtcdSplitPorts] {
        let member = TlsMember::start(settings, setup, &certificates)?;
        Generator::new(member.target.clone())?.fill(&settings.plan(Workload::Put, 64))?;
        members.push(member);
    }
    let mut rows = Vec::new();
    for (name, workload) in [("put", Workload::Put), ("get", Workload::Get)] {
        println!("{name}");
        let plan = settings.plan(workload, 64);
        let samples = interleave(settings.rounds, &members, |it| {
            it.contender.measure_target(it.target.clone(), &plan)
        })?;
        let (ours, etcd, split) = (&samples[0], &samples[1], &samples[2]);
        for metric in [Rate, Cpu] {
            let (measure, values) = (metric.name(), metric.compare(ours, etcd));
            let (value, ratio) = (metric.text(split), metric.ratio(ours, split));
            rows.push(format!("{name} | {measure} | {values} | {value} | {ratio}"));
        }
    }
    let (etcd, split) = (&members[1].contender.name, &members[2].contender.name);
    let heading = format!("Workload | Measure | quorate | {etcd} | Ratio | {split} | Ratio");
    Ok([table(&heading, &rows), method(settings)].join("\n"))
}

#[derive(Clone, Copy)]
pub(crate) enum Setup {
    Quorate,
    Etcd,
    /// With `--listen-client-http-urls`, so that gRPC bypasses Go's HTTP server.
    EtcdSplitPorts,
}

/// A single member that requires client certificates. It keeps a plain URL for health checks.
pub(crate) struct TlsMember {
    pub(crate) contender: Contender,
    pub(crate) target: Target,
}

impl TlsMember {
    pub(crate) fn start(
        settings: &Settings,
        setup: Setup,
        certificates: &Certificates,
    ) -> io::Result<Self> {
        let url = format!("https://{}", free_address()?);
        let listen = format!("--listen-client-urls={url}");
        let etcd = &settings.etcd3;
        let (name, program, mut flags) = match setup {
            Setup::Quorate => ("quorate".to_owned(), settings.quorate()?, vec![&*listen]),
            Setup::Etcd => (etcd_name(etcd)?, etcd.clone(), vec![&*listen]),
            Setup::EtcdSplitPorts => (
                etcd_name(etcd)? + ", split ports",
                etcd.clone(),
                // Without `=`, the cluster does not add its plain URL to the first flag.
                vec![
                    "--listen-client-urls",
                    &url,
                    "--listen-client-http-urls={url}",
                ],
            ),
        };
        let files = [
            ("cert", "server.crt"),
            ("key", "server.key"),
            ("trusted-ca", "ca.crt"),
        ]
        .map(|(flag, file)| format!("--{flag}-file={}", certificates.path(file).display()));
        flags.extend(files.iter().map(String::as_str));
        flags.extend(["--client-cert-auth", "--log-level=error"]);
        let contender = Contender::start(&name, &program, 1, &flags)?;
        let mut target = Target::new(vec![url], Api::V3, "/bench");
        target.trust = Trust {
            pair: Some((
                certificates.path("client.crt"),
                certificates.path("client.key"),
            )),
            trusted_ca: Some(certificates.path("ca.crt")),
        };
        Ok(Self { contender, target })
    }
}

/// The files of a CA, a server and a client. They come from `openssl`, because ring cannot
/// generate RSA keys.
pub(crate) struct Certificates(TempDir);

impl Certificates {
    /// The CA and the client always have P-256 keys, which keeps the client's handshake cheap.
    pub(crate) fn new(server_key: &str) -> io::Result<Self> {
        let directory = TempDir::with_prefix("quorate-bench-")?;
        let leaf = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
                    -addext subjectAltName=IP:127.0.0.1";
        let holders = [
            ("ca", P256, ""),
            ("server", server_key, leaf),
            ("client", P256, leaf),
        ];
        for (name, key, issuer) in holders {
            let arguments = format!(
                "req -x509 -noenc -newkey {key} -subj /CN={name} -keyout {name}.key \
                 -out {name}.crt {issuer}"
            );
            let output = Command::new("openssl")
                .args(arguments.split_whitespace())
                .current_dir(&directory)
                .output()
                .map_err(about("openssl"))?;
            if !output.status.success() {
                let errors = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(format!(
                    "`openssl {arguments}` failed: {errors}"
                )));
            }
        }
        Ok(Self(directory))
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }
}
