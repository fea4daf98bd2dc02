//! `init` and `cert`: the certificates and configuration of a cluster with mutual TLS, offline.
//!
//! The members' `quorate.yaml` and a few settings describe the cluster. A command changes that
//! description, and [`update`] then derives all other files from it.

mod authority;
mod cert;
mod directory;
mod folders;
mod init;
mod issued;
mod lists;
mod member;
mod report;
mod settings;
mod templates;
mod tls_paths;
mod update;
mod yaml;

pub(crate) use cert::Cert;
pub(crate) use init::Init;
pub(crate) use lists::STANDBY_COMMENT;
