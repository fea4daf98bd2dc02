//! Bootstraps a new cluster. Core's [`Birth`] decides; this module does its I/O.

use quorate_core::{Birth, BirthError, BirthInput, BirthOutput, BirthState, Duration};
use tracing::{error, info};

use super::{Peers, StartContext};
use crate::error::StartError;
use crate::transport::Arrival;

/// How often missing confirmations are requested again.
pub(super) const RESEND_INTERVAL: Duration = Duration::from_millis(250);

/// How often the missing members are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until all initial members have confirmed one record. Returns `None` if asked to stop.
///
/// # Errors
/// The directory cannot be written, or the cluster was bootstrapped without this directory.
pub(crate) fn bootstrap(
    context: &StartContext<'_>,
    state: BirthState,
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
    let mut birth = Birth::new(token, me, names.collect(), state, RESEND_INTERVAL, log_at);
    loop {
        let now = clock.now();
        while let Some(output) = birth.poll(now) {
            match output {
                BirthOutput::Persist(state) => {
                    context.data_dir.set_birth(&state)?;
                    birth.step(BirthInput::Persisted);
                }
                BirthOutput::Send { to, confirmation } => peers.confirm(to, confirmation),
                BirthOutput::Born(record) => {
                    info!(
                        members = record.founders.len(),
                        cluster = format_args!("{:x}", record.cluster_id()),
                        "cluster bootstrapped: all initial members confirmed"
                    );
                    peers.respond_with(birth, now);
                    return Ok(Some(peers));
                }
                BirthOutput::Error(BirthError::NotFounded { member }) => {
                    return Err(StartError::NotFounded { member });
                }
                BirthOutput::Error(error) => error!("{error}"),
            }
        }
        if log_at <= now {
            log_at = now + LOG_INTERVAL;
            let missing = birth.waiting_for().join(", ");
            info!("bootstrap needs all initial members: waiting for {missing}");
        }
        let until = birth.deadline().map_or(log_at, |at| at.min(log_at));
        let Some(arrivals) = context.receive(clock.moment(until)) else {
            return Ok(None);
        };
        for arrival in arrivals {
            step(&mut birth, arrival);
        }
        birth.step(BirthInput::Deadline);
    }
}

/// Feeds `birth` a handshake or a confirmation, and ignores other arrivals.
pub(super) fn step(birth: &mut Birth, arrival: Arrival) {
    if let Arrival::Handshake { challenge, founder } = arrival {
        birth.step(BirthInput::Handshake { challenge, founder });
    } else if let Arrival::Confirmation {
        from,
        disk,
        confirmation,
        permit,
    } = arrival
    {
        birth.step(BirthInput::Confirm {
            from,
            disk,
            confirmation,
        });
        drop(permit);
    }
}
