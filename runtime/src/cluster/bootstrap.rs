//! Bootstraps a new cluster. Core's [`Bootstrap`] decides; this module does its I/O.

use quorate_core::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapState, Duration, InitialClusterError,
};
use tracing::{error, info};

use super::{Peers, StartContext};
use crate::error::StartError;
use crate::transport::Arrival;

pub(super) const RESEND_INTERVAL: Duration = Duration::from_millis(250);

const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until all initial members have confirmed one record. Returns `None` if asked to stop. Fails
/// if the cluster was bootstrapped without this directory.
pub(crate) fn bootstrap(
    context: &StartContext<'_>,
    state: BootstrapState,
) -> Result<Option<Peers>, StartError> {
    let (options, clock) = (context.options, context.clock);
    let me = context.configured_self()?;
    let mut peers = Peers::new(context, me.clone());
    let mut others = options.cluster.clone();
    others.remove(&me.name);
    if !others.is_empty() {
        peers.listen(others)?;
    }
    let (token, names) = (options.token.clone(), options.cluster.keys().cloned());
    let mut log_at = clock.now();
    let mut bootstrap = Bootstrap::new(token, me, names.collect(), state, RESEND_INTERVAL, log_at);
    loop {
        let now = clock.now();
        while let Some(output) = bootstrap.poll(now) {
            match output {
                BootstrapOutput::Persist(state) => {
                    context.data_dir.set_bootstrap(&state)?;
                    bootstrap.step(BootstrapInput::Persisted);
                }
                BootstrapOutput::Send { to, confirmation } => peers.confirm(to, confirmation),
                BootstrapOutput::Initialized(record) => {
                    info!(
                        members = record.initial_members.len(),
                        cluster = format_args!("{:x}", record.cluster_id()),
                        "cluster bootstrapped: all initial members confirmed"
                    );
                    peers.respond_with(bootstrap, now);
                    return Ok(Some(peers));
                }
                BootstrapOutput::Error(InitialClusterError::NotFounded { member }) => {
                    return Err(StartError::NotFounded { member });
                }
                BootstrapOutput::Error(error) => error!("{error}"),
            }
        }
        if log_at <= now {
            log_at = now + LOG_INTERVAL;
            let missing = bootstrap.waiting_for().join(", ");
            info!("bootstrap needs all initial members: waiting for {missing}");
        }
        let until = bootstrap.deadline().map_or(log_at, |at| at.min(log_at));
        let Some(arrivals) = context.receive(clock.std_instant(until)) else {
            return Ok(None);
        };
        for arrival in arrivals {
            step(&mut bootstrap, arrival);
        }
        bootstrap.step(BootstrapInput::Deadline);
    }
}

/// Feeds `bootstrap` a handshake or a confirmation, and ignores other arrivals.
pub(super) fn step(bootstrap: &mut Bootstrap, arrival: Arrival) {
    if let Arrival::Handshake {
        challenge,
        initial_member,
    } = arrival
    {
        bootstrap.step(BootstrapInput::Handshake {
            challenge,
            identity: initial_member,
        });
    } else if let Arrival::Confirmation {
        from,
        disk,
        confirmation,
        permit,
    } = arrival
    {
        bootstrap.step(BootstrapInput::Confirm {
            from,
            disk,
            confirmation,
        });
        drop(permit);
    }
}
