//! The files that say which cluster a data directory belongs to, and as which member.

use quorate_core::membership::JoinTicket;
use quorate_core::{BootstrapRecord, BootstrapState, MemberIdentity, NodeId};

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
    fn of_initial_member(bootstrap: BootstrapRecord, identity: &Identity) -> Option<Self> {
        let node = bootstrap.node_of(identity.disk)?;
        let me = bootstrap.founder(node)?.clone();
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
            bootstrap: ticket.birth.clone(),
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
        let state: BootstrapState = self.load(BOOTSTRAP)?;
        let enrollment = match state.record {
            Some(bootstrap) if bootstrap.names(identity.disk) => {
                Enrollment::of_initial_member(bootstrap, identity)
            }
            Some(bootstrap) if self.has(TICKET)? => {
                Enrollment::of_ticket(&self.load(TICKET)?, identity)
                    .filter(|it| it.bootstrap == bootstrap)
            }
            Some(_) | None => None,
        };
        let description = "does not match the identity file, or the ticket file is missing";
        enrollment
            .ok_or_else(|| Damage::new(&self.path().join(BOOTSTRAP), None, description).into())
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
        self.set_initialized(ticket.birth.clone())?;
        Ok(true)
    }
}
