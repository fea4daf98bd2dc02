//! Owns the transport: starts it once there are peers, and keeps it in step with the replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::membership::{ClusterFormat, Membership, PeerDirectory};
use quorate_core::{
    Bootstrap, BootstrapOutput, BootstrapRecord, BootstrapState, Confirmation, Duration, Instant,
    MemberIdentity, Replica,
};
use quorate_util::LogThrottle;
use tokio::runtime::Handle;
use tracing::{error, info, warn};

use super::{StartContext, bootstrap};
use crate::error::StartError;
use crate::identity::Identity;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};
use crate::metrics::PeerMetrics;
use crate::transport::{self, Arrival, Predecessor, StartingPort, Transport, TransportOptions};

const LISTEN_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Peers {
    options: TransportOptions,
    identity: Arc<Identity>,
    inbox: Arc<Inbox<Mail>>,
    metrics: Arc<PeerMetrics>,
    runtime: Handle,
    /// `None` as long as the cluster has never had another member.
    transport: Option<Transport>,
    /// The peer port that was opened early in startup. It is held until the transport starts, or
    /// turns out to be unnecessary.
    starting_port: Option<StartingPort>,
    listen_retry_at: Option<Instant>,
    listen_errors: LogThrottle,
    /// The list of peers that the transport was last given; `None` before the first.
    directory: Option<Arc<PeerDirectory>>,
    /// Responds to members that are still bootstrapping, and reports those whose data directory was
    /// wiped.
    responder: Option<Bootstrap>,
}

impl Peers {
    pub(crate) fn new(context: &StartContext<'_>, me: MemberIdentity) -> Self {
        let options = context.options;
        let (listen, tls) = (options.peer_listen.clone(), options.peer_tls.clone());
        let token = options.token.clone();
        Self {
            options: TransportOptions {
                format_max: (options.cluster_format).clamp(ClusterFormat::MIN, ClusterFormat::MAX),
                tls_options: options.peer_tls_options.clone(),
                ..TransportOptions::new(listen, tls, token, me)
            },
            identity: Arc::clone(&context.identity),
            inbox: Arc::clone(context.inbox),
            metrics: Arc::clone(&context.metrics.peers),
            runtime: context.runtime.clone(),
            transport: None,
            starting_port: context.port.take(),
            listen_retry_at: None,
            listen_errors: LogThrottle::default(),
            directory: None,
            responder: None,
        }
    }

    pub(crate) fn format_max(&self) -> ClusterFormat {
        self.options.format_max
    }

    pub(super) fn set_format_max(&mut self, format: ClusterFormat) {
        self.options.format_max = format;
    }

    /// Has no effect on a running transport, as after a join.
    pub(super) fn set_predecessor(&mut self, predecessor: Option<Predecessor>) {
        self.options.predecessor = predecessor;
    }

    pub(crate) fn is_predecessor_dialing(&self) -> bool {
        let predecessor = self.options.predecessor.as_ref();
        predecessor.is_some_and(Predecessor::is_dialing)
    }

    /// Starts the transport. `initial` are the other initial members during a bootstrap.
    pub(super) fn listen(
        &mut self,
        initial: BTreeMap<String, Vec<String>>,
    ) -> Result<&Transport, StartError> {
        let sockets = match self.starting_port.take() {
            Some(port) => port.into_sockets(),
            None => transport::listen(&self.options.listen)?,
        };
        let transport = Transport::start(
            sockets,
            TransportOptions {
                peers: initial,
                ..self.options.clone()
            },
            Arc::clone(&self.identity),
            Arc::<Inbox<Mail>>::clone(&self.inbox),
            Arc::clone(&self.metrics),
            self.runtime.clone(),
        )?;
        for address in transport.local_addresses() {
            info!(peers = %address, "listening for peers (UDP)");
        }
        Ok(self.transport.insert(transport))
    }

    /// Starts the transport if there are other members, former ones to tell of their removal, or
    /// those of a predecessor.
    pub(crate) fn listen_if_needed(&mut self, membership: &Membership) -> Result<(), StartError> {
        let has_others = membership.members().len() > 1 || !membership.removed().is_empty();
        let predecessor = self.options.predecessor.as_ref();
        let is_named = predecessor.is_some_and(Predecessor::is_named);
        if self.transport.is_none() && (has_others || is_named) {
            self.listen(BTreeMap::new())?;
        } else if predecessor.is_some()
            && self.starting_port.is_some()
            // A copy may be forced beside its original, which then has the port.
            && let Err(error) = self.listen(BTreeMap::new())
        {
            warn!(%error, "cannot stop the members of the old cluster; stop them yourself");
        }
        self.starting_port = None;
        Ok(())
    }

    /// Brings the transport up to date with `replica`. Cheap if nothing changed.
    pub(crate) fn follow(&mut self, now: Instant, replica: &Replica, shared: &Shared) {
        if self.transport.is_none() && self.listen_retry_at.is_none_or(|at| at <= now) {
            let result = self.listen_if_needed(replica.membership());
            self.listen_retry_at = result.is_err().then(|| now + LISTEN_RETRY);
            if let Err(error) = result
                && self.listen_errors.allow(())
            {
                error!(%error, "the new member cannot connect; retrying");
            }
        }
        let Some(transport) = &self.transport else {
            return;
        };
        let has_leader = replica.raft().leader().is_some();
        transport.set_state(replica.membership().format(), has_leader);
        transport.set_committed(replica.raft().committed());
        let directory = replica.peer_directory();
        match &self.directory {
            Some(known) if Arc::ptr_eq(known, directory) => return,
            Some(_) => {}
            None => transport.initialize(&shared.bootstrap, shared.id, &directory.peers),
        }
        transport.update(directory);
        self.directory = Some(Arc::clone(directory));
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.listen_retry_at
    }

    /// Handles a handshake or confirmation from a peer that has not finished its bootstrap.
    pub(crate) fn on_bootstrap(
        &mut self,
        now: Instant,
        record: &BootstrapRecord,
        arrival: Arrival,
    ) {
        // After a restart or a join, create the protocol's state as already completed.
        let mut bootstrap = self.responder.take().unwrap_or_else(|| {
            let (token, me) = (record.token.clone(), self.options.me.clone());
            let names = [me.name.clone()].into();
            let state = BootstrapState {
                record: Some(record.clone()),
                is_initialized: true,
            };
            Bootstrap::new(token, me, names, state, bootstrap::RESEND_INTERVAL, now)
        });
        bootstrap::step(&mut bootstrap, arrival);
        self.respond_with(bootstrap, now);
    }

    /// Sends the pending messages of the completed `bootstrap`, and keeps it for later requests.
    pub(super) fn respond_with(&mut self, mut bootstrap: Bootstrap, now: Instant) {
        while let Some(output) = bootstrap.poll(now) {
            match output {
                BootstrapOutput::Send { to, confirmation } => self.confirm(to, confirmation),
                BootstrapOutput::Error(error) => error!("{error}"),
                BootstrapOutput::Initialized(_) => {}
                BootstrapOutput::Persist(_) => unreachable!("the record is final after bootstrap"),
            }
        }
        self.responder = Some(bootstrap);
    }

    pub(super) fn confirm(&self, to: String, confirmation: Confirmation) {
        if let Some(transport) = &self.transport {
            transport.confirm(to, confirmation);
        }
    }

    pub(crate) fn transport(&self) -> Option<&Transport> {
        self.transport.as_ref()
    }

    pub(crate) fn into_transport(self) -> Option<Transport> {
        self.transport
    }
}
