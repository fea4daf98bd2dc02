//! Checks the addresses and files that a start would need, without taking a port. Blocks.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf, absolute};

use quorate_runtime::PeerTls;
use quorate_tls::{PemFile, Verifier};
use rustix::fs::{Access, access};

use crate::config::{ClientTls, Listen, Settings};

/// Returns each address or file that would fail a start. Skips the certificates of `running`, which
/// the health check `certificate` covers.
pub(crate) fn problems(next: &Settings, running: Option<&Settings>) -> Vec<String> {
    let for_peers = next.cluster.listen.iter().filter(|_| !next.proxy.is_wanted);
    let listeners = next.listen.iter().chain(&next.listen_metrics);
    let mut results = Vec::from_iter(listeners.chain(for_peers).map(check_address));
    let tls = |it: &Settings| [it.client_tls.clone(), ClientTls::for_peers(&it.cluster.tls)];
    let old_and_new = (running.map(tls).unwrap_or_default().into_iter()).zip(tls(next));
    for tls in old_and_new.filter_map(|(old, new)| new.filter(|it| Some(it) != old.as_ref())) {
        results.extend(tls.pair.as_ref().map(check_pair));
        results.extend(tls.trusted_ca.as_deref().map(check_ca));
    }
    let outgoing = next.peer_tls.client_pair.as_ref();
    let is_new = running.is_none_or(|it| it.peer_tls.client_pair.as_ref() != outgoing);
    let is_used = next.cluster.tls != PeerTls::SelfMade;
    results.extend(outgoing.filter(|_| is_new && is_used).map(check_pair));
    let of_clients = next.client_tls.iter().flat_map(|it| &it.revoked);
    results.extend(of_clients.chain(&next.peer_tls.crl).map(|it| check_crl(it)));
    results.extend(next.audit_log_file.as_deref().map(check_writable));
    let sockets = (next.listen.iter().chain(&next.listen_metrics)).filter_map(Listen::socket_path);
    results.extend(sockets.map(|it| check_directory(&it.with_file_name("."), it)));
    // A running member has a finding of its own for its directory.
    if running.is_none() && !next.proxy.is_wanted {
        results.push(check_data_dir(&next.data_dir));
    }
    let mut problems = Vec::from_iter(results.into_iter().filter_map(Result::err));
    problems.dedup();
    problems
}

pub(crate) fn check_writable(file: &Path) -> Result<(), String> {
    let directory = file.with_file_name(".");
    let target = if file.exists() { file } else { &directory };
    access(target, Access::WRITE_OK).map_err(|error| format!("{}: {error}", file.display()))
}

/// A missing data directory is created, with its parents.
fn check_data_dir(path: &Path) -> Result<(), String> {
    let absolute = absolute(path).unwrap_or_default();
    let existing = absolute.ancestors().find(|it| it.exists());
    check_directory(existing.unwrap_or(path), path)
}

fn check_directory(directory: &Path, wanted: &Path) -> Result<(), String> {
    access(directory, Access::WRITE_OK)
        .map_err(|error| format!("cannot write to {}: {error}", wanted.display()))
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

fn check_pair((cert, key): &(PathBuf, PathBuf)) -> Result<(), String> {
    (PemFile::read(cert)?.with_key(&PemFile::read(key)?)).map(drop)
}

fn check_ca(path: &Path) -> Result<(), String> {
    Verifier::new(&PemFile::read(path)?).map(drop)
}

fn check_crl(path: &Path) -> Result<(), String> {
    let file = PemFile::read(path)?;
    for list in file.revocations()? {
        x509_parser::parse_x509_crl(&list).map_err(|_| file.wrong("not a revocation list"))?;
    }
    Ok(())
}
