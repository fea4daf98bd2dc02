//! The record of issued and revoked certificates, and the revocation lists that follow from it.
//!
//! A renewal keeps the key, so a leaked key works with every certificate that it has had. Each is
//! therefore kept as `ca/issued/FOLDER/ROLE/SERIAL.crt`, and once revoked also in `ca/revoked`.

use std::collections::BTreeSet;

use super::authority::{Authority, CLIENT_CA, Certificate, PEER_CA, Role, listed_serials};
use super::directory::{AUTHORITIES, Directory};
use crate::error::Result;

pub(super) const ISSUED: &str = "ca/issued";
const REVOKED: &str = "ca/revoked";

/// The extension for a certificate that was found in a folder, and not recorded when it was issued.
const FOUND: &str = "found.crt";

pub(super) struct Record {
    pub(super) certificate: Certificate,
    /// Whether earlier certificates with its key may be missing from the record.
    pub(super) is_found: bool,
}

impl Record {
    /// Returns whether the certificate is new to the record.
    pub(super) fn add(&self, directory: &mut Directory, folder: &str, role: Role) -> Result<bool> {
        let (place, id) = (
            format!("{ISSUED}/{folder}/{}", role.name),
            self.certificate.id(),
        );
        let is_new = !directory
            .names_in(&place)?
            .iter()
            .any(|it| it.starts_with(&id));
        if is_new {
            let extension = if self.is_found { FOUND } else { "crt" };
            directory.write(
                &format!("{place}/{id}.{extension}"),
                self.certificate.pem.clone(),
            )?;
        }
        Ok(is_new)
    }
}

/// All certificates that a member or a client has had.
pub(super) fn records_of(directory: &Directory, folder: &str) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for role in directory.names_in(&format!("{ISSUED}/{folder}"))? {
        records.extend(records_in(directory, &format!("{ISSUED}/{folder}/{role}"))?);
    }
    Ok(records)
}

/// Revokes `named`, and the other certificates with their keys. Returns how many were still valid.
pub(super) fn revoke(directory: &mut Directory, mut named: Vec<Certificate>) -> Result<usize> {
    let keys = BTreeSet::from_iter(named.iter().map(|it| it.public_key.clone()));
    for folder in directory.names_in(ISSUED)? {
        let all = records_of(directory, &folder)?
            .into_iter()
            .map(|it| it.certificate);
        named.extend(all.filter(|it| keys.contains(&it.public_key)));
    }
    let before = directory.names_in(REVOKED)?.len();
    for certificate in named {
        directory.write(
            &format!("{REVOKED}/{}.crt", certificate.id()),
            certificate.pem,
        )?;
    }
    Ok(directory.names_in(REVOKED)?.len() - before)
}

pub(super) fn revoked(directory: &Directory) -> Result<Vec<Certificate>> {
    let records = records_in(directory, REVOKED)?.into_iter();
    Ok(records.map(|it| it.certificate).collect())
}

/// The file with a list for each trusted generation of a CA. A list is signed again only if it
/// lacks a certificate, so that the file stays the same. It never loses one.
///
/// A list also has the certificates of retired generations, whose connections may still be open.
pub(super) fn revocation_lists(
    directory: &mut Directory,
    name: &str,
    revoked: &[Certificate],
) -> Result<String> {
    let (mut lists, generations) = (String::new(), directory.generations()?);
    let issuers = generations
        .iter()
        .map(|it| directory.certificate(&format!("{it}/{name}.crt")));
    let issuers = issuers.collect::<Result<Vec<_>>>()?;
    let is_retired =
        |issuer: &str| issuer.contains(name) && issuers.iter().all(|it| it.name != issuer);
    for (generation, issuer) in generations.into_iter().zip(&issuers) {
        let file = format!("{generation}/{name}.crl");
        let listed = directory.read(&file)?.and_then(|it| listed_serials(&it));
        let mut serials = listed.clone().unwrap_or_default();
        let own = revoked
            .iter()
            .filter(|it| it.issuer == issuer.name || is_retired(&it.issuer));
        serials.extend(own.map(|it| it.serial.clone()));
        if listed.as_ref() != Some(&serials) {
            let authority = Authority::read(&directory.path.join(&generation), name)?;
            directory.write(&file, authority.revocation_list(&serials)?)?;
        }
        lists.extend(directory.read(&file)?);
    }
    Ok(lists)
}

/// The names of this directory's CAs, including the retired ones.
pub(super) fn own_authorities(directory: &Directory) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for generation in directory.names_in(AUTHORITIES)? {
        for name in [CLIENT_CA, PEER_CA] {
            let text = directory.read(&format!("{AUTHORITIES}/{generation}/{name}.crt"))?;
            names.extend(text.and_then(|it| Some(Certificate::parse(&it)?.name)));
        }
    }
    Ok(names)
}

fn records_in(directory: &Directory, folder: &str) -> Result<Vec<Record>> {
    let read = |name: String| {
        Ok(Record {
            certificate: directory.certificate(&format!("{folder}/{name}"))?,
            is_found: name.ends_with(FOUND),
        })
    };
    directory.names_in(folder)?.into_iter().map(read).collect()
}
