//! Errors, their text on stderr, and exit codes.

use std::process::ExitCode;
use std::{fmt, io};

use quorate_client::v3::{CallError, ErrorKind};
use quorate_client::{AttemptError, TlsFault};
use quorate_config::systemd;
use serde::Deserialize;
use tracing::Level;

use crate::output::{printable, printable_lines};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Exit codes. Those up to 5 are etcdctl's.
pub(crate) mod exit {
    pub(crate) const FAILURE: u8 = 1;
    pub(crate) const NO_CONNECTION: u8 = 2;
    pub(crate) const UNKNOWN_COMMAND: u8 = 3;
    pub(crate) const REQUEST_FAILED: u8 = 4;
    pub(crate) const UNHEALTHY: u8 = 5;
    pub(crate) const LOCK_LOST: u8 = 6;
    pub(crate) const LOCK_BUSY: u8 = 7;
    /// `undo` has left some keys as they were, or they were deleted again.
    pub(crate) const INCOMPLETE: u8 = 8;
    /// `access apply --dry-run` has found a difference.
    pub(crate) const DRIFT: u8 = 9;

    /// The codes to which etcdctl v3 gives another meaning.
    pub(crate) mod v3 {
        pub(crate) const INVALID_INPUT: u8 = 3;
        pub(crate) const UNSUPPORTED: u8 = 4;
        pub(crate) const INTERRUPTED: u8 = 5;
        pub(crate) const BAD_ARGUMENTS: u8 = 128;
    }
}

pub(crate) const KEY_NOT_FOUND: u64 = 100;
pub(crate) const UNAUTHORIZED: u64 = 110;

#[derive(Debug)]
pub(crate) struct Error {
    message: String,
    exit: u8,
    kind: Kind,
    tls_fault: Option<TlsFault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    General,
    /// Printed without the `Error:` prefix.
    Plain,
    Unavailable,
    Keys {
        code: u64,
        index: u64,
    },
}

impl Error {
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self::of_kind(Kind::General, message)
    }

    pub(crate) fn plain(message: impl fmt::Display) -> Self {
        Self::of_kind(Kind::Plain, message)
    }

    pub(crate) fn silent(exit: u8) -> Self {
        Self::plain("").with_exit(exit)
    }

    pub(crate) fn unavailable(message: impl fmt::Display) -> Self {
        Self::of_kind(Kind::Unavailable, message).with_exit(exit::REQUEST_FAILED)
    }

    pub(crate) fn bad_arguments(message: impl fmt::Display) -> Self {
        Self::new(message).with_exit(exit::v3::BAD_ARGUMENTS)
    }

    pub(crate) fn from_document(body: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Document {
            #[serde(rename = "errorCode")]
            code: u64,
            message: String,
            #[serde(default)]
            cause: String,
            index: u64,
        }
        let Document {
            code,
            message,
            cause,
            index,
        } = serde_json::from_slice(body).ok()?;
        let message = format!("{code}: {message} ({cause}) [{index}]");
        Some(Self::of_kind(Kind::Keys { code, index }, message).with_exit(exit::REQUEST_FAILED))
    }

    fn of_kind(kind: Kind, message: impl fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            exit: exit::FAILURE,
            kind,
            tls_fault: None,
        }
    }

    pub(crate) fn with_exit(self, exit: u8) -> Self {
        Self { exit, ..self }
    }

    pub(crate) fn unprefixed(self) -> Self {
        if self.exit == exit::NO_CONNECTION {
            return self;
        }
        Self::plain(self.message)
    }

    pub(crate) fn in_v3_form(self) -> Self {
        if self.message.is_empty() {
            return self;
        }
        Self::plain(format!("Error: {self}")).with_exit(self.exit)
    }

    pub(crate) const fn code(&self) -> Option<u64> {
        match self.kind {
            Kind::Keys { code, .. } => Some(code),
            Kind::General | Kind::Plain | Kind::Unavailable => None,
        }
    }

    pub(crate) const fn index(&self) -> u64 {
        match self.kind {
            Kind::Keys { index, .. } => index,
            Kind::General | Kind::Plain | Kind::Unavailable => 0,
        }
    }

    /// Whether a retry may succeed. The v2 codes 300 and 301 mean a Raft error and an election.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(
            self.kind,
            Kind::Unavailable
                | Kind::Keys {
                    code: 300 | 301,
                    ..
                }
        )
    }

    pub(crate) fn tls_fix(&self) -> Option<&'static str> {
        self.tls_fault.map(|fault| fault.advice)
    }

    pub(crate) fn report(&self) -> ExitCode {
        let message = printable_lines(&self.message);
        if self.kind != Kind::Plain {
            systemd::print(Level::ERROR, format_args!("Error:  {message}"));
        } else if !message.is_empty() {
            systemd::print(Level::ERROR, message);
        }
        ExitCode::from(self.exit)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::new(error)
    }
}

impl From<AttemptError> for Error {
    fn from(error: AttemptError) -> Self {
        Self {
            tls_fault: TlsFault::of(&error.to_string()),
            ..Self::unavailable(error)
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        let mut message = printable(&error.message);
        if let Some(rule) = error.rule {
            message += &format!(" (the limit of {rule}; see `quoratectl limit list`)");
        }
        if let ErrorKind::Tls(fault) = error.kind {
            message += &format!("; {}", fault.advice);
        }
        if error.kind.is_temporary() {
            Self::unavailable(message).with_exit(exit::FAILURE)
        } else {
            Self::new(message)
        }
    }
}

/// Unwraps an argument that clap treats as optional so that the message can be etcdctl's.
pub(crate) fn required<T>(argument: Option<T>, message: &str) -> Result<T> {
    argument.ok_or_else(|| Error::new(message))
}
