//! The handshake in which each side of a connection proves its identity with a signed hello.
//!
//! ```text
//! stream kind: u8 | length: u32 | hello and its later parts: postcard | signature: 64 bytes
//! ```
//!
//! The signature covers the hello, its sender's role and the TLS exporter, which is unique to the
//! connection. A hello therefore cannot be replayed, reflected to its sender, or relayed between
//! two connections by a man in the middle.

use quinn::{Connection, RecvStream, SendStream};
use quorate_core::membership::{ClusterFormat, UPGRADE_ADVICE};
use quorate_core::start::Standing;
use quorate_core::{Index, MemberIdentity, NodeId};
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use super::link::Kind;
use super::refusal::{Failure, Reason};
use crate::identity::Identity;

/// The oldest version of the peer protocol that a peer may speak.
const PROTOCOL_MIN: u8 = 7;
/// The newest version of the peer protocol, which covers the streams and the hello.
const PROTOCOL_MAX: u8 = 7;

/// The size limit for a hello. A legitimate peer's name, URLs and token are far smaller.
const HELLO_BYTES_MAX: usize = 64 << 10;

const SIGNATURE_BYTES: usize = 64;
/// Starts the signed bytes, so that the signature is valid for nothing but a hello.
const DOMAIN: &[u8] = b"quorate/1 hello\0";
const EXPORTER_LABEL: &[u8] = b"EXPORTER-quorate-hello";
const EXPORTER_BYTES: usize = 32;

/// A member's introduction. Fields are only ever appended within one protocol version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The supported protocol versions. They are the first two bytes of the encoding, so they can
    /// be checked before the rest is decoded.
    pub(super) protocol: Versions,
    pub(super) formats: Versions,
    /// A random number that changes when the sender restarts.
    pub(super) run: u64,
    pub(super) token: String,
    /// The hash of the sender's bootstrap record. `None` until it has bootstrapped or joined.
    pub(super) cluster: Option<u128>,
    pub(super) sender: MemberIdentity,
    /// The name of the member being dialed. If a wrong URL leads to another member, that one
    /// refuses the connection, instead of letting it replace its working one to the sender.
    pub(super) to: Option<String>,
    /// Encoded after the other fields. A probe or a rendezvous of 0.6.0 omits it.
    #[serde(skip)]
    pub(super) extension: Extension,
    /// Encoded after the extension, by initialized members.
    #[serde(skip)]
    pub(super) lineage: Option<Lineage>,
    /// The last index that the sender knows to be committed. It follows the lineage, and 0.6.0
    /// neither sends nor reads it.
    #[serde(skip)]
    pub(super) committed: Option<Index>,
    /// Encoded after that, and set by a forced survivor.
    #[serde(skip)]
    pub(super) standing: Option<Standing>,
}

/// The fields by which a forced cluster and the one that it came from recognize each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lineage {
    pub(super) cluster_id: u64,
    /// The ID of the cluster whose members are to stop.
    pub(super) replaces: Option<u64>,
}

/// The fields of the hello that support membership changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extension {
    pub(super) node: Option<NodeId>,
    /// The ID of the member being dialed. Names and URLs can be reused; IDs cannot.
    pub(super) to: Option<NodeId>,
    /// Proof that the sender knows the cluster secret.
    pub(super) voucher: Option<Vec<u8>>,
    /// The sender has no ID yet. If it is the dialer, this is a join request.
    pub(super) is_joining: bool,
}

impl Hello {
    pub(super) const fn node(&self) -> Option<NodeId> {
        self.extension.node
    }

    pub(super) const fn is_joining(&self) -> bool {
        self.extension.is_joining
    }

    fn encode(&self) -> postcard::Result<Vec<u8>> {
        let extension = &self.extension;
        match &self.lineage {
            Some(lineage) => {
                let committed = self.committed.unwrap_or_default();
                postcard::to_allocvec(&(self, extension, lineage, committed, &self.standing))
            }
            None => postcard::to_allocvec(&(self, extension)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Versions {
    pub(super) lowest: u8,
    pub(super) highest: u8,
}

impl Versions {
    pub(super) const PROTOCOL: Self = Self {
        lowest: PROTOCOL_MIN,
        highest: PROTOCOL_MAX,
    };
    pub(super) const FORMATS: Self = Self {
        lowest: ClusterFormat::MIN.0,
        highest: ClusterFormat::MAX.0,
    };

    /// Checks a peer's versions against all that this program supports. The refusal is also sent to
    /// the peer, so its text must make sense in the logs of both.
    fn check(self, description: &str, supported: Self) -> Result<(), Failure> {
        if self.highest < supported.lowest {
            let message = format!(
                "a member that offers only {description} {} cannot run beside one that needs {}: \
                 {UPGRADE_ADVICE}",
                self.highest, supported.lowest
            );
            return Err(Failure::refused(Reason::Version, message));
        }
        if self.lowest > supported.highest {
            return Err(self.mismatch(description, supported));
        }
        Ok(())
    }

    pub(super) fn mismatch(self, description: &str, own: Self) -> Failure {
        Failure::refused(
            Reason::Version,
            format!(
                "{description} versions {} to {} and {} to {} do not overlap: upgrade the \
                 older member, or drop its --cluster-format",
                self.lowest, self.highest, own.lowest, own.highest
            ),
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Role {
    Dialer = b'd',
    Acceptor = b'a',
}

/// Exchanges hellos, the dialer's first. Verifies the peer's signature, but not its membership.
pub(super) async fn exchange(
    connection: &Connection,
    role: Role,
    own: &Hello,
    identity: &Identity,
) -> Result<Hello, Failure> {
    let own = encode_and_sign(connection, role, own, identity)?;
    match role {
        Role::Dialer => {
            let (mut send, mut receive) = connection.open_bi().await?;
            write(&mut send, &own).await?;
            read(connection, Role::Acceptor, &mut receive).await
        }
        Role::Acceptor => {
            let (mut send, mut receive) = connection.accept_bi().await?;
            let peer = read(connection, Role::Dialer, &mut receive).await?;
            write(&mut send, &own).await?;
            Ok(peer)
        }
    }
}

pub(super) fn encode_and_sign(
    connection: &Connection,
    role: Role,
    hello: &Hello,
    identity: &Identity,
) -> Result<Vec<u8>, Failure> {
    let hello = hello.encode().map_err(|e| Failure::Lost(e.to_string()))?;
    let signed = signed_bytes(connection, role, &hello)?;
    let signature = identity.sign(&signed);
    let signature = signature.ok_or_else(|| Failure::Lost("no identity key".to_owned()))?;
    let length = u32::try_from(hello.len()).unwrap_or(u32::MAX);
    let mut bytes = vec![Kind::Hello.byte()];
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&hello);
    bytes.extend_from_slice(&signature);
    Ok(bytes)
}

fn signed_bytes(connection: &Connection, role: Role, hello: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut exporter = [0; EXPORTER_BYTES];
    connection
        .export_keying_material(&mut exporter, EXPORTER_LABEL, &[])
        .map_err(|_| Failure::Lost("cannot export TLS keying material".to_owned()))?;
    Ok([DOMAIN, &[role as u8], &exporter, hello].concat())
}

async fn write(stream: &mut SendStream, bytes: &[u8]) -> Result<(), Failure> {
    stream.write_all(bytes).await?;
    // Fails only if the stream is already finished.
    let _ = stream.finish();
    Ok(())
}

async fn read(
    connection: &Connection,
    role: Role,
    stream: &mut RecvStream,
) -> Result<Hello, Failure> {
    let mut header = [0; 5];
    stream.read_exact(&mut header).await?;
    let [kind, length @ ..] = header;
    if kind != Kind::Hello.byte() {
        return Err(Failure::malformed("expected a hello"));
    }
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if length > HELLO_BYTES_MAX {
        return Err(Failure::malformed(format!(
            "hello is too large: {length} bytes"
        )));
    }
    let mut bytes = vec![0; length + SIGNATURE_BYTES];
    stream.read_exact(&mut bytes).await?;
    let (bytes, signature) = bytes.split_at(length);
    let hello = parse(bytes)?;
    let signed = signed_bytes(connection, role, bytes)?;
    let key = UnparsedPublicKey::new(&ED25519, hello.sender.key);
    if key.verify(&signed, signature).is_err() {
        let reason = "the hello is not signed with its sender's key for this connection";
        return Err(Failure::refused(Reason::Signature, reason));
    }
    Ok(hello)
}

fn parse(bytes: &[u8]) -> Result<Hello, Failure> {
    let [lowest, highest, ..] = *bytes else {
        return Err(Failure::malformed("truncated hello"));
    };
    Versions { lowest, highest }.check("protocol", Versions::PROTOCOL)?;
    let malformed = |_| Failure::malformed("cannot decode the hello");
    let (mut hello, rest) = postcard::take_from_bytes::<Hello>(bytes).map_err(malformed)?;
    hello.formats.check("cluster format", Versions::FORMATS)?;
    if rest.is_empty() {
        return Ok(hello);
    }
    let (extension, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
    hello.extension = extension;
    if rest.is_empty() {
        return Ok(hello);
    }
    let (lineage, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
    hello.lineage = Some(lineage);
    if !rest.is_empty() {
        let (committed, standing) = postcard::from_bytes(rest).map_err(malformed)?;
        (hello.committed, hello.standing) = (Some(committed), standing);
    }
    Ok(hello)
}

#[cfg(test)]
mod tests {
    use quorate_core::DiskId;

    use super::*;

    fn hello() -> Hello {
        Hello {
            protocol: Versions::PROTOCOL,
            formats: Versions::FORMATS,
            run: 7,
            token: "token".to_owned(),
            cluster: Some(9),
            sender: MemberIdentity {
                name: "a".to_owned(),
                peer_urls: vec!["http://localhost:2380".to_owned()],
                disk: DiskId(1),
                key: [2; 32],
            },
            to: Some("b".to_owned()),
            extension: Extension::default(),
            lineage: None,
            committed: None,
            standing: None,
        }
    }

    fn reason(bytes: &[u8]) -> Option<Reason> {
        match parse(bytes) {
            Err(Failure::Refused(refusal)) => Some(refusal.reason),
            Ok(_) | Err(Failure::RefusedByPeer(_) | Failure::Duplicate | Failure::Lost(_)) => None,
        }
    }

    #[test]
    fn versions_are_encoded_and_checked_first() {
        let bytes = postcard::to_allocvec(&hello()).expect("the value encodes");
        assert_eq!(parse(&bytes), Ok(hello()));
        assert_eq!(bytes[..2], [PROTOCOL_MIN, PROTOCOL_MAX]);
        // The version is checked first, because a later one may change the rest of the encoding.
        assert_eq!(
            reason(&[PROTOCOL_MAX + 1, PROTOCOL_MAX + 2]),
            Some(Reason::Version)
        );
        assert_eq!(
            reason(&[PROTOCOL_MAX, PROTOCOL_MAX + 2]),
            Some(Reason::Malformed)
        );
        let mut other = hello();
        other.formats.highest += 1;
        other.formats.lowest = other.formats.highest;
        let bytes = postcard::to_allocvec(&other).expect("the value encodes");
        assert_eq!(reason(&bytes), Some(Reason::Version));
        assert_eq!(reason(&[]), Some(Reason::Malformed));
    }

    #[test]
    fn the_hello_of_0_6_0_is_accepted_unless_it_is_pinned_below_format_5() {
        let versions = |lowest, highest| Versions { lowest, highest };
        for (formats, expected) in [
            (versions(1, 5), None),
            (versions(3, 5), None),
            (versions(5, 5), None),
            (versions(3, 4), Some(Reason::Version)),
        ] {
            let released = Hello {
                protocol: versions(1, 7),
                formats,
                ..hello()
            };
            let bytes = released.encode().expect("the value encodes");
            assert_eq!(reason(&bytes), expected, "{formats:?}");
        }
    }

    #[test]
    fn the_standing_is_invisible_to_0_6_0() {
        let extended = Hello {
            lineage: Some(Lineage {
                cluster_id: 2,
                replaces: Some(1),
            }),
            committed: Some(Index(3)),
            standing: Some(Standing::default()),
            ..hello()
        };
        let bytes = extended.encode().expect("the value encodes");
        let lineage = extended.lineage.expect("it was just set");
        assert_eq!(parse(&bytes), Ok(extended));
        assert_eq!(
            postcard::from_bytes(&bytes),
            Ok((hello(), Extension::default(), lineage))
        );
    }

    #[test]
    fn a_truncated_hello_is_malformed() {
        let bytes = postcard::to_allocvec(&hello()).expect("the value encodes");
        for length in 2..bytes.len() {
            assert_eq!(
                reason(&bytes[..length]),
                Some(Reason::Malformed),
                "{length}"
            );
        }
    }
}
