//! The client operations of a search.

use std::fmt;
use std::str::FromStr;

use quorate_core::NodeId;
use quorate_core::membership::MembershipChange;
use quorate_core::store::{Consistency, Path};

use super::MEMBERS;
use crate::check::consistency::linearizability::Invocation;
use crate::make;

/// A sequence of operations, written with one letter each: `wr` is a write and then a read.
///
/// `w` writes the only key, and `r` reads it linearizably. `p` promotes the last member, `x`
/// removes it, and `d` demotes it. `l` removes the first member, which is the initial leader, and
/// `s` demotes that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operations(String);

#[derive(Clone, Debug)]
pub(super) enum Request {
    Client(Invocation),
    Change(MembershipChange),
}

impl Operations {
    /// The number of operations.
    #[must_use]
    pub(crate) fn len(&self) -> u8 {
        u8::try_from(self.0.len()).expect("parsing limits the length")
    }

    pub(super) fn changes_members(&self) -> bool {
        self.0.contains(['p', 'x', 'd', 'l', 's'])
    }

    /// The operations as requests. All writes are distinct.
    pub(super) fn requests(&self, [first, .., last]: [NodeId; MEMBERS]) -> Vec<Request> {
        let request = |(letter, number)| match letter {
            b'r' => Request::Client(read()),
            b'w' => Request::Client(write(number)),
            b'p' => Request::Change(MembershipChange::Promote { id: last }),
            b'x' => Request::Change(MembershipChange::Remove { id: last }),
            b'd' => Request::Change(MembershipChange::Demote { id: last }),
            b's' => Request::Change(MembershipChange::Demote { id: first }),
            _ => Request::Change(MembershipChange::Remove { id: first }),
        };
        self.0.bytes().zip(0_u8..).map(request).collect()
    }
}

impl FromStr for Operations {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_known = text.bytes().all(|letter| b"wrpxdls".contains(&letter));
        if is_known && text.len() <= usize::from(u8::MAX) {
            Ok(Self(text.to_owned()))
        } else {
            let help = "expected one letter per operation: w for a write, r for a read, p to \
                        promote the last member, x to remove it, d to demote it, l to remove the \
                        first, s to demote that";
            Err(help.to_owned())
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
    Invocation::Read(make::query(path(), Consistency::Linearizable))
}

fn write(number: u8) -> Invocation {
    let put = make::set(path(), number.to_string().as_str().into());
    Invocation::Write(make::command(put).into())
}
