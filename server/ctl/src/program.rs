//! Tells which of etcd's tools the program stands in for.

use std::env;
use std::path::Path;

use quorate_config::{ETCD_3_5_VERSION, ETCD_VERSION};

use crate::error::{Error, Result};
use crate::options::variable;
use crate::output::outln;

pub(crate) fn program_name() -> &'static str {
    let path = env::args_os().next().unwrap_or_default();
    let mut names = ["etcdctl", "etcdutl"].into_iter();
    let name = names.find(|name| Path::new(&path).ends_with(name));
    name.unwrap_or("quoratectl")
}

/// The release of etcd's tools whose output the v3 commands print.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputVersion {
    V3_5,
    V3_7,
}

impl OutputVersion {
    /// `QUORATECTL_OUTPUT_VERSION`, or else 3.7 under etcd's names and 3.5 otherwise.
    pub(crate) fn current() -> Result<Self> {
        match variable("OUTPUT_VERSION").as_deref() {
            Some("3.7") => Ok(Self::V3_7),
            None if program_name() != "quoratectl" => Ok(Self::V3_7),
            Some("3.5") | None => Ok(Self::V3_5),
            Some(other) => Err(Error::new(format!(
                "invalid QUORATECTL_OUTPUT_VERSION {other:?}: use 3.5 or 3.7"
            ))),
        }
    }

    /// Prints the program's version, and `api` or else this release's. Under etcd's names, the
    /// first line has etcd's version, because installers compare it with the one that they want.
    pub(crate) fn print(self, api: Option<&str>) {
        let (name, own) = (program_name(), env!("CARGO_PKG_VERSION"));
        let (etcd, own_api) = match self {
            Self::V3_5 => (ETCD_3_5_VERSION, "3.5"),
            Self::V3_7 => (ETCD_VERSION, "3.7"),
        };
        let api = api.unwrap_or(own_api);
        if name == "quoratectl" {
            outln!("{name} version: {own}\nAPI version: {api}");
        } else {
            outln!("{name} version: {etcd}\nAPI version: {api}\nquorate: {own}");
        }
    }
}
