//! Keeps the target from allowing a client more than the source does: by copying the users and
//! roles, or else by comparing the rules of both sides for each key.

use crate::client::Client;
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::policy;
use crate::follower::users::{SyncTrigger, Users};
use crate::import::access::AccessCheck;
use crate::output::errln;
use crate::policy::Policy;

pub(super) struct Guard<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    /// `None` if users and roles are not copied.
    users: Option<Users<'a>>,
    allows_wider_access: bool,
    /// `None` while users are copied, or the source restricts nothing.
    access: Option<AccessCheck>,
}

impl<'a> Guard<'a> {
    /// Fails if the target cannot protect the keys. Changes nothing.
    pub(super) async fn new(
        source: &'a Cluster,
        target: &'a Cluster,
        mut users: Option<Users<'a>>,
        allows_wider_access: bool,
    ) -> Result<Self> {
        if let Some(copied) = &users
            && !copied.can_copy().await?
        {
            errln!("Note: only the cluster has authentication, so it keeps its users and roles");
            users = None;
        }
        // If both sides get the same users, they can differ only in requiring client certificates.
        let needs_certificate = async |cluster: &Cluster| -> Result<bool> {
            let policy = Policy::new(&[]).with_transport(&cluster.options).await?;
            Ok(policy.needs_certificate)
        };
        if users.is_some()
            && !allows_wider_access
            && !policy::is_enabled(source).await?
            && needs_certificate(source).await?
            && !needs_certificate(target).await?
        {
            return Err(Error::new(
                "the import would widen access: the source requires client certificates. First \
                 require client certificates here too; or pass --allow-wider-access",
            ));
        }
        let mut guard = Self {
            source,
            target,
            users,
            allows_wider_access,
            access: None,
        };
        if guard.users.is_none() {
            guard.sync(SyncTrigger::Tick, []).await?;
        }
        Ok(guard)
    }

    pub(super) async fn replaces_users(&self) -> Result<bool> {
        match &self.users {
            Some(users) => users.exist_in_target().await,
            None => Ok(false),
        }
    }

    /// Copies or rereads the source's access rules. Fails if they now deny what the target allows
    /// for one of the `copied` keys.
    pub(super) async fn sync<'k>(
        &mut self,
        trigger: SyncTrigger,
        copied: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<()> {
        if let Some(users) = &mut self.users {
            return users.sync(trigger).await;
        }
        // Once the source restricts access, changes to its rules are read only at the cutover.
        let is_due = match trigger {
            _ if self.allows_wider_access => false,
            SyncTrigger::Write => {
                self.access.is_none() && policy::checks_logins(self.source).await?
            }
            SyncTrigger::Tick => self.access.is_none(),
            SyncTrigger::Cutover => true,
        };
        if !is_due {
            return Ok(());
        }
        let rules = policy::read(self.source).await?;
        if let Some(access) = &mut self.access {
            access.source = rules;
        } else if rules.restricts() {
            let client = Client::connect(&self.target.options).await?;
            self.access = AccessCheck::new(rules, &client).await?;
        }
        self.check(copied)
    }

    pub(super) fn check<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> Result<()> {
        self.access.as_ref().map_or(Ok(()), |it| it.check(keys))
    }
}
