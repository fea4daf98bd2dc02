//! The two files at the top of the directory. The operator may edit them, so they are written only
//! if they are missing. They contain none of the operator's text.

use super::directory::Directory;
use crate::error::Result;

pub(super) struct Template {
    pub(super) name: &'static str,
    text: &'static str,
}

/// Its name has an extension because `deploy` is a likely name for a client's folder.
pub(super) const DEPLOY: Template = Template {
    name: "deploy.sh",
    text: include_str!("templates/deploy.sh"),
};

pub(super) const ACCESS: Template = Template {
    name: "access.yaml",
    text: include_str!("templates/access.yaml"),
};

impl Template {
    pub(super) fn write_if_missing(&self, directory: &mut Directory) -> Result<()> {
        match directory.names_in("")?.contains(self.name) {
            true => Ok(()),
            false => directory.write(self.name, self.text.to_owned()),
        }
    }
}
