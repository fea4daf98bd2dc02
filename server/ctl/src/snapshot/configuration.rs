//! `snapshot restore --config-file`: finds out how the member on this host will start.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use quorate_config::{self as config, Invocation};
use quorate_runtime::internal::is_formatted;

use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::setup::STANDBY_COMMENT;

/// The packaged unit's files, default data directory and user.
const SERVICE_FILE: &str = "/etc/quorate/quorate.yaml";
const SERVICE_VARIABLES: &str = "/etc/default/quorate";
const SERVICE_DATA_DIR: &str = "/var/lib/quorate";
const SERVICE_USER: &str = "quorate";

pub(super) struct Configuration {
    pub(super) data_dir: PathBuf,
    /// The names of the members that the new cluster waits for. Empty with discovery.
    pub(super) members: Vec<String>,
    /// The user who will run the member, if that is known.
    pub(super) user: Option<&'static str>,
}

impl Configuration {
    /// `has_data_dir` is whether the command names the directory itself.
    pub(super) fn read(file: &Path, has_data_dir: bool) -> Result<Self> {
        let text = config::read_text(file).map_err(in_file(file))?;
        if text.contains(STANDBY_COMMENT) {
            return Err(in_file(file)(
                "this member is a standby. Restore the voters, and then add it again; or make it a \
                 voter with `quoratectl cert update --standby`, and copy the folders",
            ));
        }
        let service = service_variables(file)?;
        let user = service.is_some().then_some(SERVICE_USER);
        let variables = service.unwrap_or_else(|| env::vars_os().collect());
        let parsed = config::parse(["--config-file".into(), file.into()], variables);
        let Invocation::Serve(server) = parsed.map_err(Error::new)? else {
            unreachable!("this flag describes a member");
        };
        server.cluster.check_initial_members().map_err(Error::new)?;
        if server.force_new_cluster && server.cluster.members.len() > 1 {
            return Err(in_file(file)(
                "with force-new-cluster, this member would serve the restored data alone; remove \
                 that setting",
            ));
        }
        let data_dir = match user {
            // A service's working directory is the root.
            Some(_) => Path::new("/").join(&server.data_dir),
            None => data_dir_by_hand(file, &server.cluster.name, &server.data_dir),
        };
        let is_default = server.data_dir == Path::new(&format!("{}.quorate", server.cluster.name));
        let is_elsewhere = file.with_file_name(".").canonicalize()? != fs::canonicalize(".")?;
        if data_dir.is_relative() && !is_default && is_elsewhere && !has_data_dir {
            return Err(in_file(file)(format!(
                "the data directory {} depends on where the member starts; run this in the folder \
                 of that file if it starts there, or else pass --data-dir",
                data_dir.display()
            )));
        }
        Ok(Self {
            data_dir,
            members: server.cluster.members.into_keys().collect(),
            user,
        })
    }
}

/// The variables of the packaged unit, if `file` is its configuration.
fn service_variables(file: &Path) -> Result<Option<Vec<(OsString, OsString)>>> {
    let real = file.canonicalize().map_err(in_file(file))?;
    let is_same = |path: &str| fs::canonicalize(path).is_ok_and(|it| it == real);
    let text = match fs::read_to_string(SERVICE_VARIABLES) {
        Err(error) if error.kind() != ErrorKind::NotFound && is_same(SERVICE_FILE) => {
            return Err(in_file(Path::new(SERVICE_VARIABLES))(error));
        }
        text => text.unwrap_or_default(),
    };
    let text = format!("QUORATE_DEFAULT_DATA_DIR={SERVICE_DATA_DIR}\n{text}");
    let mut variables = config::assignments(&text);
    let named = ["QUORATE_CONFIG_FILE", "ETCD_CONFIG_FILE"].map(|it| variables.remove(it));
    let is_service = is_same(SERVICE_FILE) || named.iter().flatten().any(|it| is_same(it));
    let variables = variables
        .into_iter()
        .map(|(name, value)| (name.into(), value.into()));
    Ok(is_service.then(|| variables.collect()))
}

/// The default directory depends on where the member is started, and it finds one beside its file
/// from anywhere. But data of an earlier start would hide that one, so the restore must meet it.
fn data_dir_by_hand(file: &Path, name: &str, configured: &Path) -> PathBuf {
    if configured != Path::new(&format!("{name}.quorate")) || configured.exists() {
        return configured.to_owned();
    }
    let note = file.with_extension(format!("yaml.{name}.data-dir"));
    let noted = fs::read_to_string(note).unwrap_or_default();
    let earlier = noted.lines().map(PathBuf::from).find(|it| is_formatted(it));
    earlier.unwrap_or_else(|| file.with_file_name(configured))
}
