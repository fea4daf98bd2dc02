//! Generates the `--auto-tls` certificate and keeps it in the data directory, as etcd does.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use quorate_util::files;
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::pki_types::ServerName;
use tracing::info;

/// The paths of the certificate and its key. If either is missing, generates both.
pub(super) fn pair(
    data_dir: &Path,
    hosts: &[ServerName<'_>],
) -> Result<(PathBuf, PathBuf), String> {
    let directory = data_dir.join("fixtures/client");
    let (cert, key) = (directory.join("cert.pem"), directory.join("key.pem"));
    let error_at = |path: &Path| {
        let path = path.display().to_string();
        move |error: io::Error| format!("{path}: {error}")
    };
    let exists = |path| files::exists(path).map_err(error_at(path));
    if exists(&cert)? && exists(&key)? {
        return Ok((cert, key));
    }
    let (new_cert, new_key) =
        generate(hosts).map_err(|e| format!("cannot generate a certificate: {e}"))?;
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    created.map_err(error_at(&directory))?;
    // Sync `fixtures` and the data directory, so that the new directories survive a crash.
    for parent in directory.ancestors().skip(1).take(2) {
        let synced = File::open(parent).and_then(|it| it.sync_all());
        synced.map_err(error_at(parent))?;
    }
    // Write the certificate last, so that its presence implies that the key exists.
    write(&key, &new_key).map_err(error_at(&key))?;
    write(&cert, &new_cert).map_err(error_at(&cert))?;
    info!(certificate = %cert.display(), "generated a self-signed certificate for --auto-tls");
    Ok((cert, key))
}

fn generate(hosts: &[ServerName<'_>]) -> Result<(String, String), rcgen::Error> {
    let mut names: Vec<String> = hosts
        .iter()
        .map(|host| host.to_str().into_owned())
        .collect();
    names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    names.sort();
    names.dedup();
    let mut params = CertificateParams::new(names)?;
    params
        .distinguished_name
        .push(DnType::CommonName, "quorate");
    // The verifier of Python's `cryptography`, which aioquic uses, demands this of every server.
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    files::replace(path, 0o600, |file| file.write_all(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use x509_parser::oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER;
    use x509_parser::pem::parse_x509_pem;

    #[test]
    fn the_certificate_has_an_authority_key_identifier() {
        let (text, _) = super::generate(&[]).expect("a certificate");
        let (_, pem) = parse_x509_pem(text.as_bytes()).expect("PEM");
        let certificate = pem.parse_x509().expect("X.509");
        let extension = certificate.get_extension_unique(&OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER);
        assert!(matches!(extension, Ok(Some(_))), "{extension:?}");
    }
}
