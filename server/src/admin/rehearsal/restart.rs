//! Checks the configuration, files, addresses and inodes that a restart would need. Blocks.

use std::env;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use quorate_runtime::tls::{PemFile, Verifier};
use quorate_storage::layout::WAL;
use rustix::fs::{Access, access, statvfs};

use crate::config::{ClientTls, Listen, LogOutput, Settings};
use crate::telemetry::health_inputs::{Obstacle, ObstacleKind};

/// A start, a checkpoint and a snapshot each create files. A volume needs this many free inodes, or
/// a tenth of its own if that is less.
const FREE_INODES_MIN: u64 = 1000;

pub(super) struct Restart {
    /// The configuration as it was parsed at the start. A swap or a program changes it afterwards.
    first: Option<Settings>,
    running: Settings,
    /// The path by which the process was started, if that is known.
    program: Option<PathBuf>,
}

impl Restart {
    pub(super) fn new(running: Settings) -> Self {
        let sources = running.sources.as_ref();
        let program = env::args_os().next().map(PathBuf::from);
        Self {
            program: program.filter(|it| it.is_file() && check_executable(it).is_ok()),
            first: sources.and_then(|it| it.parse().ok()),
            running,
        }
    }

    pub(super) fn obstacles(&self) -> Vec<Obstacle> {
        let data_dir = &self.running.data_dir;
        let mut found = Vec::from_iter(inodes(data_dir).or_else(|| inodes(&data_dir.join(WAL))));
        match self.running.sources.as_ref().map(|it| it.parse()) {
            Some(Ok(next)) => {
                found.extend(
                    check_start(&self.running, &next)
                        .err()
                        .map(|it| ObstacleKind::Start.with(it)),
                );
                found.extend(self.first.as_ref().and_then(|first| change(first, &next)));
            }
            Some(Err(error)) => found.push(ObstacleKind::Start.with(error.to_string())),
            None => {}
        }
        let error = self
            .program
            .as_deref()
            .and_then(|it| check_executable(it).err());
        found.extend(error.map(|it| ObstacleKind::Change.with(it)));
        found
    }
}

fn inodes(path: &Path) -> Option<Obstacle> {
    // A file system without a fixed number of inodes reports a total of zero.
    let (free, total) = statvfs(path).map(|it| (it.f_favail, it.f_files)).ok()?;
    (free < FREE_INODES_MIN.min(total / 10))
        .then(|| ObstacleKind::Inodes.with(format!("{free} of {total} are free")))
}

fn check_start(running: &Settings, next: &Settings) -> Result<(), String> {
    let listeners = [&next.listen, &next.listen_metrics, &next.cluster.listen];
    listeners
        .into_iter()
        .flatten()
        .try_for_each(check_address)?;
    let tls = |it: &Settings| [it.client_tls.clone(), ClientTls::for_peers(&it.cluster.tls)];
    for (old, new) in tls(running).into_iter().zip(tls(next)) {
        // The check `certificate` covers the files that are in use.
        new.iter().filter(|_| new != old).try_for_each(check_tls)?;
    }
    let of_clients = next.client_tls.iter().flat_map(|it| &it.revoked);
    for path in of_clients.chain(&next.peer_tls.crl) {
        let file = PemFile::read(path)?;
        for list in file.revocations()? {
            x509_parser::parse_x509_crl(&list).map_err(|_| file.wrong("not a revocation list"))?;
        }
    }
    let logs = next.logs.outputs.iter().filter_map(|it| match it {
        LogOutput::File(path) => Some(path),
        LogOutput::Stderr | LogOutput::Stdout => None,
    });
    // With rotation, a start creates a missing directory.
    logs.filter(|it| next.logs.rotation.is_none() || it.exists())
        .chain(&next.audit_log_file)
        .try_for_each(|it| check_writable(it))
}

fn check_address(listen: &Listen) -> Result<(), String> {
    let is_gone = |address: &SocketAddr| {
        let mut any_port = *address;
        any_port.set_port(0);
        UdpSocket::bind(any_port).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
    };
    if !listen.addresses.is_empty() && listen.addresses.iter().all(is_gone) {
        return Err(format!("this machine lacks the address of {}", listen.url));
    }
    Ok(())
}

fn check_tls(tls: &ClientTls) -> Result<(), String> {
    if let Some((cert, key)) = &tls.pair {
        PemFile::read(cert)?.with_key(&PemFile::read(key)?)?;
    }
    if let Some(trusted) = &tls.trusted_ca {
        Verifier::new(&PemFile::read(trusted)?)?;
    }
    Ok(())
}

fn check_executable(file: &Path) -> Result<(), String> {
    access(file, Access::EXEC_OK).map_err(|error| format!("cannot run {}: {error}", file.display()))
}

fn check_writable(file: &Path) -> Result<(), String> {
    let directory = file.with_file_name(".");
    let target = if file.exists() { file } else { &directory };
    access(target, Access::WRITE_OK).map_err(|error| format!("{}: {error}", file.display()))
}

/// An edit after which the other members would not find this one, or not recognize it.
fn change(first: &Settings, next: &Settings) -> Option<Obstacle> {
    let serves = |old: &SocketAddr| {
        let mut all = next.cluster.listen.iter().flat_map(|it| &it.addresses);
        all.any(|new| {
            let is_narrowed = old.ip().is_unspecified() && !new.ip().is_loopback();
            new.port() == old.port()
                && (new.ip() == old.ip() || new.ip().is_unspecified() || is_narrowed)
        })
    };
    let detail = if first.data_dir.canonicalize().ok() != next.data_dir.canonicalize().ok() {
        format!("the data directory would be {}", next.data_dir.display())
    } else if next.force_new_cluster && !first.force_new_cluster {
        "--force-new-cluster would make it leave this cluster".to_owned()
    } else if !first
        .cluster
        .listen
        .iter()
        .flat_map(|it| &it.addresses)
        .any(serves)
    {
        format!(
            "it would listen for peers on {}",
            next.cluster.listen_urls.join(", ")
        )
    } else {
        return None;
    };
    Some(ObstacleKind::Change.with(detail))
}
