//! The client operations of a search.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use quorate_core::store::{
    Command, Consistency, Content, Operation, Path, Put, Query, Value, When,
};

use crate::check::linearizability::Invocation;

/// A sequence of writes and linearizable reads of one key, written with one letter each: `wr` is a
/// write and then a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operations(String);

impl Operations {
    /// The number of operations.
    #[must_use]
    pub fn len(&self) -> u8 {
        u8::try_from(self.0.len()).expect("no more than were taken in")
    }

    /// Whether there are no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The operations as requests. All writes are distinct.
    pub(super) fn asked(&self) -> Vec<Invocation> {
        let numbered = self.0.bytes().zip(0_u8..);
        numbered
            .map(|(letter, number)| {
                if letter == b'r' {
                    read()
                } else {
                    write(number)
                }
            })
            .collect()
    }
}

impl FromStr for Operations {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_known = text.bytes().all(|letter| matches!(letter, b'w' | b'r'));
        if is_known && text.len() <= usize::from(u8::MAX) {
            Ok(Self(text.to_owned()))
        } else {
            Err("expected one letter per operation: w for a write, r for a read".to_owned())
        }
    }
}

impl fmt::Display for Operations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn path() -> Path {
    Path::new(b"/a").expect("a clean path")
}

fn read() -> Invocation {
    Invocation::Read(Query {
        path: path(),
        recursive: false,
        consistency: Consistency::Linearizable,
    })
}

fn write(number: u8) -> Invocation {
    let put = Put {
        path: path(),
        content: Content::Value(Value::from(number.to_string().as_str())),
        when: When::Always,
        ttl: None,
    };
    Invocation::Write(Arc::new(Command {
        client: None,
        admitted: None,
        operation: Operation::Put(put),
    }))
}
