//! Bootstraps or joins a cluster at startup, and then keeps the peer connections up to date with
//! its membership.

mod bootstrap;
mod join;
mod peers;

use std::cell::Cell;
use std::sync::Arc;

use quorate_core::start::Decision;
use quorate_core::{BootstrapRecord, BootstrapState, MemberIdentity};
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::config::Options;
use crate::error::StartError;
use crate::identity::Identity;
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::metrics::Metrics;
use crate::origin::Origin;
use crate::storage::directory::DataDir;
use crate::storage::force_new;
use crate::storage::former::Former;
use crate::storage::recovery::{RecoveredState, recover};
use crate::transport::{Arrival, Predecessor, Receiver, StartingPort};
use crate::util::clock::Clock;
pub(crate) use peers::Peers;

pub(crate) struct StartContext<'a> {
    pub(crate) data_dir: &'a DataDir,
    pub(crate) options: &'a Options,
    pub(crate) identity: Arc<Identity>,
    pub(crate) inbox: &'a Arc<Inbox<Mail>>,
    pub(crate) metrics: &'a Metrics,
    pub(crate) runtime: &'a Handle,
    pub(crate) clock: Clock,
    /// The peer port, if it was opened early in startup. [`Peers`] takes it.
    pub(crate) port: Cell<Option<StartingPort>>,
}

/// Carries out the decision, recovers the state and opens the peer port. Returns `None` if the
/// member is asked to stop first.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other starts a member")]
pub(crate) fn initialize_and_recover(
    context: &StartContext<'_>,
    decision: Decision,
    state: BootstrapState,
) -> Result<Option<(RecoveredState, Peers)>, StartError> {
    let (data_dir, options) = (context.data_dir, context.options);
    let mut peers = None;
    if !state.is_initialized && options.force_new_cluster {
        // Beforehand, or a crash just after the initialization would make the flag look new.
        data_dir.record_start(options)?;
    }
    match decision {
        Decision::Resume | Decision::LeftoverForce => {}
        Decision::Bootstrap | Decision::Restore | Decision::Join => {
            peers = match decision {
                Decision::Join => join::join(context)?,
                _ => bootstrap::bootstrap(context, state)?,
            };
            if peers.is_none() {
                return Ok(None);
            }
        }
        Decision::ForceRestored => force_new::force_restored(data_dir, context.configured_self()?)?,
        Decision::ForceAlone => {
            let enrollment = data_dir.enrollment(&context.identity)?;
            force_new::force_alone(data_dir, enrollment, options)?;
        }
        Decision::Force | Decision::ForceCopy | Decision::FinishForce => {
            let enrollment = data_dir.enrollment(&context.identity)?;
            let me = context
                .configured_self()
                .unwrap_or_else(|_| enrollment.me.clone());
            let is_copy = decision == Decision::ForceCopy;
            force_new::force_new_cluster(data_dir, enrollment, me, is_copy, options)?;
        }
        _ => unreachable!("{decision:?} starts no member"),
    }
    let enrollment = data_dir.enrollment(&context.identity)?;
    let mut peers = peers.unwrap_or_else(|| Peers::new(context, enrollment.me.clone()));
    peers.set_predecessor(predecessor(context, &enrollment.bootstrap));
    let recovered = recover(data_dir, enrollment, options)?;
    let format = recovered.membership.format();
    if format > peers.format_max() {
        warn!("ignoring --cluster-format: format {format} is already active");
        peers.set_format_max(format);
    }
    peers.listen_if_needed(&recovered.membership)?;
    data_dir.record_start(options)?;
    Ok(Some((recovered, peers)))
}

fn predecessor(context: &StartContext<'_>, bootstrap: &BootstrapRecord) -> Option<Predecessor> {
    let id = Origin::of_token(&bootstrap.token)?.cluster;
    if bootstrap.names(context.identity.disk) {
        info!("members of cluster {id:x} stop when they reach this member at its old peer URL");
    }
    let is_named = context.options.replaces_cluster == Some(id);
    let former = Former::load(context.data_dir, bootstrap);
    let former = former.map(|it| (it.standing, it.members));
    Some(Predecessor::new(id, is_named, former))
}

impl StartContext<'_> {
    fn configured_self(&self) -> Result<MemberIdentity, StartError> {
        let name = self.options.name.clone();
        let Some(peer_urls) = self.options.cluster.get(&name).cloned() else {
            return Err(StartError::NotListed { member: name });
        };
        Ok(MemberIdentity {
            name,
            peer_urls,
            disk: self.identity.disk,
            key: self.identity.public_key().expect("checked when loaded"),
        })
    }

    /// Waits for events from the transport during startup, when the driver does not run yet.
    /// Returns `None` if asked to stop.
    fn receive(&self, until: Option<std::time::Instant>) -> Option<Vec<Arrival>> {
        let (mut batch, mut arrivals) = (Vec::new(), Vec::new());
        self.inbox.receive(&mut batch, until);
        // No client or worker exists yet, so there is no other mail.
        for mail in batch {
            if let Mail::Arrival(arrival) = mail {
                arrivals.push(arrival);
            } else if matches!(mail, Mail::Shutdown) {
                return None;
            }
        }
        Some(arrivals)
    }
}

impl Receiver for Inbox<Mail> {
    fn receive(&self, arrival: Arrival) {
        // Arrivals are bounded by their permits and by the limits on streams and handshakes.
        let _ = self.send(Mail::Arrival(arrival));
    }
}
