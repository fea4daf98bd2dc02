//! The files that say which cluster a data directory belongs to, and as which member.

use quorate_core::membership::{JoinTicket, Membership};
use quorate_core::raft::Entry;
use quorate_core::store::Store;
use quorate_core::{BootstrapRecord, BootstrapState, MemberIdentity, NodeId};
use quorate_storage::layout::Layout;

use super::directory::{BOOTSTRAP, DataDir, TICKET};
use crate::error::{Damage, StartError};
use crate::identity::Identity;

#[derive(Clone, Debug)]
pub(crate) struct Enrollment {
    pub(crate) bootstrap: BootstrapRecord,
    pub(crate) node: NodeId,
    /// This member as it bootstrapped or joined. Its peer URLs may have changed since.
    pub(crate) me: MemberIdentity,
    /// `None` for an initial member.
    pub(crate) ticket: Option<JoinTicket>,
}

impl Enrollment {
    pub(crate) fn load(layout: &Layout, identity: &Identity) -> Result<Self, StartError> {
        let state: BootstrapState = layout.load(BOOTSTRAP)?;
        let enrollment = match state.record {
            Some(bootstrap) if bootstrap.names(identity.disk) => {
                Self::of_initial_member(bootstrap, identity)
            }
            Some(bootstrap) if layout.has(TICKET)? => {
                Self::of_ticket(&layout.load(TICKET)?, identity)
                    .filter(|it| it.bootstrap == bootstrap)
            }
            Some(_) | None => None,
        };
        let description = "does not match the identity file, or the ticket file is missing";
        enrollment
            .ok_or_else(|| Damage::new(&layout.path().join(BOOTSTRAP), None, description).into())
    }

    /// The latest membership that this member knows.
    pub(crate) fn membership(&self, store: &Store, entries: &[Entry]) -> Membership {
        let stored = Membership::recovered(&self.bootstrap, store, entries);
        match &self.ticket {
            Some(ticket) if ticket.membership.version() > stored.version() => {
                Membership::clone(&ticket.membership)
            }
            Some(_) | None => stored,
        }
    }

    fn of_initial_member(bootstrap: BootstrapRecord, identity: &Identity) -> Option<Self> {
        let node = bootstrap.node_of(identity.disk)?;
        let me = bootstrap.initial_member(node)?.clone();
        (Some(me.key) == identity.public_key()).then_some(Self {
            bootstrap,
            node,
            me,
            ticket: None,
        })
    }

    fn of_ticket(ticket: &JoinTicket, identity: &Identity) -> Option<Self> {
        let member = ticket.membership.members().get(&ticket.node)?;
        let claimed = member.identity.as_ref()?;
        let has_key = Some(claimed.key) == identity.public_key();
        (has_key && ticket.is_valid_for(identity.disk)).then(|| Self {
            bootstrap: ticket.bootstrap.clone(),
            node: ticket.node,
            me: MemberIdentity {
                name: claimed.name.clone(),
                peer_urls: member.peer_urls.clone(),
                disk: claimed.disk,
                key: claimed.key,
            },
            ticket: Some(ticket.clone()),
        })
    }
}

impl DataDir {
    pub(crate) fn enrollment(&self, identity: &Identity) -> Result<Enrollment, StartError> {
        Enrollment::load(self, identity)
    }

    /// Initializes this directory with a join ticket. Returns false, and changes nothing, if the
    /// ticket is not valid for `identity`.
    pub(crate) fn enroll(
        &self,
        ticket: &JoinTicket,
        identity: &Identity,
    ) -> Result<bool, StartError> {
        if Enrollment::of_ticket(ticket, identity).is_none() {
            return Ok(false);
        }
        self.upgrade_format(ticket.membership.format())?;
        self.store(TICKET, ticket)?;
        // Written last: until then a restart joins again.
        self.set_initialized(ticket.bootstrap.clone())?;
        Ok(true)
    }
}
