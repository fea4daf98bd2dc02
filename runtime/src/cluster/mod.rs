//! Bootstraps or joins a cluster at startup, and then keeps the peer connections up to date with
//! its membership.

mod bootstrap;
mod join;
mod peers;

use std::cell::Cell;
use std::sync::Arc;

use quorate_core::{BootstrapRecord, BootstrapState, MemberIdentity};
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::config::{ExtendedOptions, Options};
use crate::error::StartError;
use crate::identity::Identity;
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::metrics::Metrics;
use crate::storage::directory::DataDir;
use crate::storage::force_new;
use crate::storage::recovery::{RecoveredState, recover};
use crate::transport::{Arrival, Predecessor, Receiver, StartingPort};
use crate::util::clock::Clock;
pub(crate) use join::can_join;
pub(crate) use peers::Peers;

pub(crate) struct StartContext<'a> {
    pub(crate) data_dir: &'a DataDir,
    pub(crate) options: &'a Options,
    pub(crate) extended: &'a ExtendedOptions,
    pub(crate) identity: Arc<Identity>,
    pub(crate) inbox: &'a Arc<Inbox<Mail>>,
    pub(crate) metrics: &'a Metrics,
    pub(crate) runtime: &'a Handle,
    pub(crate) clock: Clock,
    /// The peer port, if it was opened early in startup. [`Peers`] takes it.
    pub(crate) port: Cell<Option<StartingPort>>,
}

/// Initializes the member if necessary, recovers its state and opens its peer port. Returns `None`
/// if it is asked to stop first.
pub(crate) fn initialize_and_recover(
    context: &StartContext<'_>,
    state: BootstrapState,
) -> Result<Option<(RecoveredState, Peers)>, StartError> {
    let (data_dir, options, extended) = (context.data_dir, context.options, context.extended);
    let mut peers = None;
    if !state.born && extended.force_new_cluster && data_dir.is_restored()? {
        force_new::force_restored(data_dir, context.configured_self()?)?;
    } else if !state.born {
        // Other members may rely on a stored bootstrap record, so a member that has one continues
        // its bootstrap instead of joining.
        let is_new = state.record.is_none() && !data_dir.is_restored()?;
        peers = if is_new && extended.join && can_join(options) {
            join::join(context)?
        } else {
            bootstrap::bootstrap(context, state)?
        };
        if peers.is_none() {
            return Ok(None);
        }
    } else if extended.force_new_cluster || force_new::is_pending(data_dir)? {
        let enrollment = data_dir.enrollment(&context.identity)?;
        let me = context
            .configured_self()
            .unwrap_or_else(|_| enrollment.me.clone());
        force_new::force_new_cluster(data_dir, enrollment, me, options, extended)?;
    }
    force_new::record_flag(data_dir, extended.force_new_cluster)?;
    let enrollment = data_dir.enrollment(&context.identity)?;
    let mut peers = peers.unwrap_or_else(|| Peers::new(context, enrollment.me.clone()));
    peers.set_predecessor(predecessor(
        &enrollment.bootstrap,
        extended.replaces_cluster,
    ));
    let recovered = recover(data_dir, enrollment, options)?;
    let format = recovered.membership.format();
    if format > peers.format_max() {
        warn!("ignoring --cluster-format: format {format} is already active");
        peers.set_format_max(format);
    }
    peers.listen_if_needed(&recovered.membership)?;
    Ok(Some((recovered, peers)))
}

fn predecessor(bootstrap: &BootstrapRecord, replaces: Option<u64>) -> Option<Predecessor> {
    let origin = force_new::origin(&bootstrap.token).map(|(cluster_id, _)| cluster_id);
    match replaces {
        Some(id) if origin == Some(id) => {
            info!("members of cluster {id:x} stop when they reach the initial member of this one");
        }
        Some(id) => warn!("ignoring --replaces-cluster: this cluster was not forced from {id:x}"),
        None => {}
    }
    Some(Predecessor::new(origin?, replaces))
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
