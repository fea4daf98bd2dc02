//! Accepts a client whose server name (SNI) is not a DNS name, such as `kv.test:2379`.
//!
//! A listener has one certificate, so the name is irrelevant, and Go's TLS ignores it. rustls 0.23
//! refuses it and has no setting for that. Such a ClientHello is therefore read a second time, with
//! the extension's type swapped for an unassigned one, which rustls skips.
//!
//! Both sides authenticate the handshake by its transcript, which must be the bytes that were sent.
//! The swap is its own inverse, so it is applied again wherever rustls uses the transcript: in the
//! hash, and for a TLS 1.2 client's signature. Any other use would fail the handshake. Clients with
//! a valid name or none never pass through the swap.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::ring::ALL_CIPHER_SUITES;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Accepted, Acceptor};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme,
    SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::net::socket::{ReadFilter, Stream};

/// An extension type that TLS does not use. The *swap* exchanges it with 0, the type of
/// `server_name`.
const UNASSIGNED_TYPE: u8 = 0xfe;

const RECORD_HEAD_BYTES: usize = 5;
const CHANGE_CIPHER_SPEC: u8 = 20;
const HANDSHAKE: u8 = 22;
const MESSAGE_HEAD_BYTES: usize = 4;
const CLIENT_HELLO: u8 = 1;
/// A ClientHello starts with a version and a random number.
const FIXED_BYTES: usize = 34;

/// The limit on the records of a ClientHello, which is the same as that of rustls.
const HELLO_BYTES_MAX: usize = 64 << 10;

pub(super) struct Hello {
    pub(super) accepted: Accepted,
    /// Whether the handshake must use [`restoring_suite`] and [`RestoringVerifier`].
    pub(super) is_name_hidden: bool,
}

impl Hello {
    /// Reads the records of a ClientHello, and nothing after them. Sends the alert for a bad one.
    pub(super) async fn read(stream: &mut Stream) -> io::Result<Self> {
        let (mut acceptor, mut received, mut parsed) = (Acceptor::default(), Vec::new(), 0);
        let (mut records, mut is_name_hidden) = (Framing::<RECORD_HEAD_BYTES>::default(), false);
        loop {
            if parsed == received.len() {
                let wanted = records.wanted().min(HELLO_BYTES_MAX - parsed);
                received.reserve(wanted.min(2048));
                let mut part = (&mut *stream).take(wanted as u64);
                if part.read_buf(&mut received).await? == 0 {
                    return Err(io::Error::other(
                        "the ClientHello is incomplete or too long",
                    ));
                }
                for &byte in &received[parsed..] {
                    records.advance(byte);
                }
            }
            parsed += acceptor.read_tls(&mut &received[parsed..])?;
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    return Ok(Self {
                        accepted,
                        is_name_hidden,
                    });
                }
                Err((
                    Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName),
                    _,
                )) if !is_name_hidden => {
                    let mut swap = RecordSwap::default();
                    swap.edit(&mut received);
                    // Swap later input too, because a client sends a second ClientHello if the
                    // server does not support its key share. Then parse the swapped bytes anew.
                    stream.filter(Box::new(swap));
                    (acceptor, parsed, is_name_hidden) = (Acceptor::default(), 0, true);
                }
                Err((error, mut alert)) => {
                    let mut bytes = Vec::new();
                    alert.write_all(&mut bytes)?;
                    let _ = stream.write_all(&bytes).await;
                    return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                }
            }
        }
    }
}

/// A position in a series of records or messages, whose heads start with a type and end with a
/// length. rustls refuses any length that needs more than two bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Framing<const HEAD_BYTES: usize> {
    kind: u8,
    head_seen: usize,
    content_left: u16,
}

impl<const HEAD_BYTES: usize> Framing<HEAD_BYTES> {
    fn wanted(self) -> usize {
        if self.head_seen == HEAD_BYTES && self.content_left > 0 {
            self.content_left.into()
        } else {
            HEAD_BYTES - self.head_seen % HEAD_BYTES
        }
    }

    /// Returns the type of the byte's record or message, or `None` if the byte is part of a head.
    fn advance(&mut self, byte: u8) -> Option<u8> {
        if self.head_seen == HEAD_BYTES && self.content_left > 0 {
            self.content_left -= 1;
            return Some(self.kind);
        }
        self.head_seen = self.head_seen % HEAD_BYTES + 1;
        if self.head_seen == 1 {
            self.kind = byte;
        }
        // Shift every byte of the head in. The last two remain, and they are the length.
        self.content_left = (self.content_left << 8) | u16::from(byte);
        None
    }
}

/// Applies the swap to the records from a client, until they are encrypted. TLS 1.2 labels its
/// encrypted Finished message as a handshake record, but that is too short to reach an extension.
#[derive(Debug, Default)]
struct RecordSwap {
    records: Framing<RECORD_HEAD_BYTES>,
    messages: MessageSwap,
    is_done: bool,
}

impl ReadFilter for RecordSwap {
    fn edit(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            if self.is_done {
                return;
            }
            match self.records.advance(*byte) {
                Some(HANDSHAKE) => *byte = self.messages.swap(*byte),
                Some(CHANGE_CIPHER_SPEC) | None => {}
                Some(_) => self.is_done = true,
            }
        }
    }
}

/// Applies the swap to each ClientHello in a series of handshake messages (RFC 8446 §4.1.2).
#[derive(Clone, Copy, Debug, Default)]
struct MessageSwap {
    messages: Framing<MESSAGE_HEAD_BYTES>,
    next: Field,
    /// The distance to the last byte of `next`.
    skip: usize,
    previous: u8,
}

/// The fields of a ClientHello that are needed to find the extensions' types, in wire order.
#[derive(Clone, Copy, Debug, Default)]
enum Field {
    #[default]
    SessionIdLength,
    SuitesLength,
    CompressionLength,
    ExtensionType,
    ExtensionLength,
}

impl MessageSwap {
    /// Changes only the low byte of the two swapped extension types.
    fn swap(&mut self, byte: u8) -> u8 {
        let pair = usize::from(u16::from_be_bytes([self.previous, byte]));
        self.previous = byte;
        if self.messages.advance(byte) != Some(CLIENT_HELLO) {
            (self.next, self.skip) = (Field::SessionIdLength, FIXED_BYTES);
            return byte;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return byte;
        }
        let field = self.next;
        // `byte` ends `field`. Skip its content, and all but the last byte of the next field.
        (self.next, self.skip) = match field {
            Field::SessionIdLength => (Field::SuitesLength, usize::from(byte) + 1),
            Field::SuitesLength => (Field::CompressionLength, pair),
            // The 3 is the two-byte length of all extensions, and the first type's high byte.
            Field::CompressionLength => (Field::ExtensionType, usize::from(byte) + 3),
            Field::ExtensionType => (Field::ExtensionLength, 1),
            Field::ExtensionLength => (Field::ExtensionType, pair + 1),
        };
        if matches!(field, Field::ExtensionType) && [0, UNASSIGNED_TYPE.into()].contains(&pair) {
            byte ^ UNASSIGNED_TYPE
        } else {
            byte
        }
    }

    fn swap_all(&mut self, bytes: &[u8]) -> Vec<u8> {
        bytes.iter().map(|&byte| self.swap(byte)).collect()
    }
}

/// The same suite, with a transcript hash that undoes the swap.
pub(super) fn restoring_suite(suite: &SupportedCipherSuite) -> Option<SupportedCipherSuite> {
    // rustls takes only static references.
    fn leak<T>(value: T) -> &'static T {
        Box::leak(Box::new(value))
    }
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
        let common = |common: &CipherSuiteCommon| CipherSuiteCommon {
            hash_provider: leak(RestoringHash(common.hash_provider)),
            ..*common
        };
        let restoring = |suite: &SupportedCipherSuite| match *suite {
            SupportedCipherSuite::Tls12(suite) => {
                let common = common(&suite.common);
                SupportedCipherSuite::Tls12(leak(Tls12CipherSuite { common, ..*suite }))
            }
            SupportedCipherSuite::Tls13(suite) => {
                let common = common(&suite.common);
                SupportedCipherSuite::Tls13(leak(Tls13CipherSuite { common, ..*suite }))
            }
        };
        ALL_CIPHER_SUITES.iter().map(restoring).collect()
    });
    SUITES
        .iter()
        .copied()
        .find(|it| it.suite() == suite.suite())
}

struct RestoringHash(&'static dyn Hash);

impl Hash for RestoringHash {
    fn start(&self) -> Box<dyn Context> {
        Box::new(Transcript(self.0.start(), MessageSwap::default()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        self.0.hash(data)
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0.algorithm()
    }
}

struct Transcript(Box<dyn Context>, MessageSwap);

impl Context for Transcript {
    fn fork_finish(&self) -> Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(Self(self.0.fork(), self.1))
    }

    fn finish(self: Box<Self>) -> Output {
        self.0.finish()
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(&self.1.swap_all(data));
    }
}

/// Undoes the swap for a TLS 1.2 client, which signs the transcript itself instead of its hash.
#[derive(Debug)]
pub(super) struct RestoringVerifier(pub(super) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for RestoringVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(cert, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let message = MessageSwap::default().swap_all(message);
        self.0.verify_tls12_signature(&message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
