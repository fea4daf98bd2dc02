//! Parses the age encryption keys of an archive, and marks each object with a fingerprint of the
//! public keys that it was encrypted to. In age, a recipient is a public key, an identity is a
//! private key, and a stanza is an entry in an encrypted file's header.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use age_core::format::{FileKey, Stanza};
use quorate_util::encoding;
use ring::digest::{SHA256, digest};

use super::{Error, other};
use crate::format::hex;

/// The type of our stanza in the age header. Decryption ignores stanzas of unknown types.
const STANZA: &str = "quorate-recipients";

const IDENTITY_BYTES_MAX: u64 = 1 << 20;

pub(super) type Recipient = Box<dyn age::Recipient + Send + Sync>;
pub(super) type Identity = Box<dyn age::Identity + Send + Sync>;

/// The public keys for new objects. age does not reveal an object's recipients, so each header
/// starts with their fingerprint. The process that writes the archive has no private key, and uses
/// the fingerprint to notice objects that were encrypted to other keys.
pub(super) struct Recipients {
    keys: Vec<Recipient>,
    fingerprint: String,
}

impl Recipients {
    pub(super) fn parse(texts: &[String]) -> Result<Option<Self>, Error> {
        if texts.is_empty() {
            return Ok(None);
        }
        let texts: BTreeSet<_> = texts.iter().map(|it| it.trim().to_lowercase()).collect();
        let keys = texts.iter().map(|text| parse_recipient(text));
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        // Fails if classic and post-quantum keys are mixed.
        age::Encryptor::with_recipients(keys.iter().map(|it| &**it as _)).map_err(other)?;
        Ok(Some(Self::new(keys, &Vec::from_iter(texts).join(","))))
    }

    pub(super) fn new(keys: Vec<Recipient>, names: &str) -> Self {
        let fingerprint = hex(&digest(&SHA256, names.as_bytes()).as_ref()[..16]);
        Self { keys, fingerprint }
    }

    pub(super) fn header_start(&self) -> String {
        format!("age-encryption.org/v1\n-> {STANZA} {}\n", self.fingerprint)
    }
}

impl age::Recipient for Recipients {
    fn wrap_file_key(
        &self,
        file_key: &FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        let mut stanzas = vec![Stanza {
            tag: STANZA.to_owned(),
            args: vec![self.fingerprint.clone()],
            body: Vec::new(),
        }];
        let mut labels = HashSet::new();
        for key in &self.keys {
            // `parse` has checked that all keys have the same labels.
            let wrapped;
            (wrapped, labels) = key.wrap_file_key(file_key)?;
            stanzas.extend(wrapped);
        }
        Ok((stanzas, labels))
    }
}

#[allow(deprecated, reason = "most existing keys are classic ones")]
fn parse_recipient(text: &str) -> Result<Recipient, Error> {
    if let Ok(classic) = text.parse::<age::x25519::Recipient>() {
        Ok(Box::new(classic))
    } else if let Ok(post_quantum) = text.parse::<age::pq::Recipient>() {
        Ok(Box::new(post_quantum))
    } else {
        // The text is not repeated, because it may be a private key.
        Err(other(
            "a recipient is not an age public key, which starts with age1",
        ))
    }
}

pub(super) fn read_identities(path: &Path) -> Result<Vec<Identity>, Error> {
    let failed = |error: &dyn fmt::Display| other(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(|error| failed(&error))?;
    // Unlike `read_limited`, this waits for a pipe whose writer first prompts for a password.
    let (mut file, mut bytes) = (file.take(IDENTITY_BYTES_MAX + 1), Vec::new());
    file.read_to_end(&mut bytes)
        .map_err(|error| failed(&error))?;
    if file.limit() == 0 {
        return Err(failed(&"it exceeds 1 MiB; name a file of age private keys"));
    }
    let text = encoding::decode(&bytes).map_err(|error| failed(&error))?;
    // A pasted key may have an indent or a trailing space.
    let lines = text.lines().map(str::trim);
    let text = Vec::from_iter(lines).join("\n");
    let file = age::IdentityFile::from_buffer(text.as_bytes()).map_err(|error| failed(&error))?;
    match file.into_identities().map_err(|error| failed(&error))? {
        identities if identities.is_empty() => Err(failed(&"no age private key found")),
        identities => Ok(identities),
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    #[test]
    #[allow(deprecated, reason = "most existing keys are classic ones")]
    fn a_pasted_private_key_is_read() {
        let key = age::x25519::Identity::generate().to_string();
        let file = tempfile::NamedTempFile::new().unwrap();
        for (before, after) in [("", " "), ("  ", "\r\n"), ("\u{feff}", "\n")] {
            std::fs::write(&file, format!("{before}{}{after}", key.expose_secret())).unwrap();
            assert_eq!(read_identities(file.path()).unwrap().len(), 1);
        }
    }
}
