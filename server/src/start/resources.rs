//! Checks the addresses and TLS files that a start would need, without taking a port. Blocks.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};

use quorate_runtime::tls::{PemFile, Verifier};

use crate::config::{ClientTls, Listen, Settings};

/// Skips the certificates of `running`, which the health check `certificate` covers.
pub(crate) fn check_listeners(next: &Settings, running: Option<&Settings>) -> Result<(), String> {
    let for_peers = next.cluster.listen.iter().filter(|_| !next.proxy.is_wanted);
    let listeners = next.listen.iter().chain(&next.listen_metrics);
    listeners.chain(for_peers).try_for_each(check_address)?;
    let tls = |it: &Settings| [it.client_tls.clone(), ClientTls::for_peers(&it.cluster.tls)];
    for (old, new) in running
        .map(tls)
        .unwrap_or_default()
        .into_iter()
        .zip(tls(next))
    {
        new.iter().filter(|_| new != old).try_for_each(check_tls)?;
    }
    let of_clients = next.client_tls.iter().flat_map(|it| &it.revoked);
    for path in of_clients.chain(&next.peer_tls.crl) {
        let file = PemFile::read(path)?;
        for list in file.revocations()? {
            x509_parser::parse_x509_crl(&list).map_err(|_| file.wrong("not a revocation list"))?;
        }
    }
    Ok(())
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
