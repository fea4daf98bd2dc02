//! Certificates for the cases with mutual TLS, made with the `openssl` program.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_client::Trust;

use super::Result;

const CA_SUBJECT: &str = "/CN=ca";

/// A CA, a certificate for the members, and one for clients that names no user.
pub(crate) struct Certificates {
    directory: PathBuf,
}

impl Certificates {
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let certificates = Self {
            directory: directory.to_owned(),
        };
        certificates.issue("ca", CA_SUBJECT, "P-256", None)?;
        certificates.issue("leaf", "/O=bench", "P-256", Some("ca"))?;
        Ok(certificates)
    }

    pub(crate) fn server_flags(&self) -> [String; 4] {
        let flag = |name, file| format!("--{name}={}", self.directory.join(file).display());
        [
            flag("cert-file", "leaf.pem"),
            flag("key-file", "leaf.key"),
            flag("trusted-ca-file", "ca.pem"),
            "--client-cert-auth".to_owned(),
        ]
    }

    pub(crate) fn client(&self) -> Trust {
        self.trust("leaf.pem", "leaf.key")
    }

    /// A client with a chain of `length` P-521 CAs that all have the trusted CA's name, so that
    /// each one could be the issuer of every other. None is signed by the trusted CA.
    pub(crate) fn untrusted_chain(&self, length: usize) -> Result<Trust> {
        let (mut chain, mut issuer) = (Vec::new(), None);
        for number in 0..length {
            let name = format!("ca-{number}");
            chain.push(self.issue(&name, CA_SUBJECT, "P-521", issuer.as_deref())?);
            issuer = Some(name);
        }
        chain.push(self.issue("untrusted", "/O=bench", "P-256", issuer.as_deref())?);
        // The client's own certificate must come first.
        chain.rotate_right(1);
        fs::write(self.directory.join("chain.pem"), chain.concat())?;
        Ok(self.trust("chain.pem", "untrusted.key"))
    }

    fn trust(&self, certificate: &str, key: &str) -> Trust {
        Trust {
            pair: Some((self.directory.join(certificate), self.directory.join(key))),
            trusted_ca: Some(self.directory.join("ca.pem")),
        }
    }

    /// Writes `name`.pem and `name`.key, and returns the certificate. It has no key identifiers,
    /// which would single out its issuer.
    fn issue(&self, name: &str, subject: &str, curve: &str, ca: Option<&str>) -> Result<String> {
        let mut arguments = format!(
            "req -x509 -config /dev/null -noenc -newkey ec -pkeyopt ec_paramgen_curve:{curve} \
             -subj {subject} -keyout {name}.key -out {name}.pem \
             -addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none"
        );
        arguments += if subject == CA_SUBJECT {
            " -addext basicConstraints=critical,CA:TRUE"
        } else {
            " -addext subjectAltName=IP:127.0.0.1"
        };
        if let Some(ca) = ca {
            arguments += &format!(" -CA {ca}.pem -CAkey {ca}.key");
        }
        let output = Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(&self.directory)
            .output()
            .map_err(|error| format!("cannot run openssl: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
        let file = self.directory.join(format!("{name}.pem"));
        Ok(fs::read_to_string(file)?)
    }
}
