//! Runs the writer's state machine with the real clock, members and object store.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_storage::log_batch::LogPosition;
use tokio::time::sleep;

use super::action::{Action, Outcome, SessionOutcome};
use super::machine::Machine;
use super::{Moment, Settings, Status};
use crate::archive::protocol::{Image, LogResponse, Probe};
use crate::archive::{Archive, Error, now_ms, other};

/// The requests to one member. Each has a time limit, and is not retried.
pub trait Members {
    /// Requests the member list.
    fn probe(&self, url: &str) -> impl Future<Output = Result<Probe, Error>>;

    /// Makes the member retain its log, and tells it the age of the newest restorable state.
    fn announce(&self, url: &str, restorable_age: Option<Duration>) -> impl Future<Output = ()>;

    /// Requests the entries that follow `after`.
    fn fetch(
        &self,
        url: &str,
        after: LogPosition,
    ) -> impl Future<Output = Result<LogResponse, Error>>;

    /// Starts the download of a full backup.
    fn open_image(&self, url: &str) -> impl Future<Output = Result<Image, Error>>;
}

/// The source of [`Moment`]s.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// A clock whose monotonic time starts now.
    #[must_use]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// The current moment.
    #[must_use]
    pub fn now(self) -> Moment {
        let unix_ms = now_ms();
        let elapsed = self.0.elapsed();
        Moment { elapsed, unix_ms }
    }
}

/// Writes to `archive` until `stop` completes and the last changes are stored. `publish` gets the
/// status after each step. Fails if the last changes cannot be stored, or if the settings would add
/// plain text to an encrypted archive.
pub async fn run(
    settings: Settings,
    archive: &Archive,
    members: &impl Members,
    clock: Clock,
    stop: impl Future<Output = ()>,
    mut publish: impl FnMut(Status),
) -> Result<Status, Error> {
    let mut machine = Machine::new(settings, archive.recipients.is_some());
    let (mut running, mut stop, mut is_stopping) = (FuturesUnordered::new(), pin!(stop), false);
    loop {
        let now = clock.now();
        while let Some((lane, action)) = machine.poll(now) {
            running.push(async move { (lane, perform(action, archive, members).await) });
        }
        publish(machine.status());
        if let Some(result) = machine.exit() {
            return result.map(|()| machine.status()).map_err(other);
        }
        let pause = machine.deadline(now).saturating_sub(now.elapsed);
        tokio::select! {
            Some((lane, outcome)) = running.next() => machine.handle(clock.now(), lane, outcome?),
            () = &mut stop, if !is_stopping => {
                is_stopping = true;
                machine.stop(clock.now());
            }
            () = sleep(pause) => {}
        }
    }
}

/// Performs an action. I/O errors are part of the outcome, so this fails only if a thread panics.
async fn perform(
    action: Action,
    archive: &Archive,
    members: &impl Members,
) -> Result<Outcome, Error> {
    Ok(match action {
        Action::ProbeEndpoints(urls) => {
            let probes = join_all(urls.iter().map(|url| members.probe(url))).await;
            Outcome::EndpointsProbed(urls.into_iter().zip(probes).collect())
        }
        Action::Announce {
            urls,
            restorable_age,
        } => {
            join_all(urls.iter().map(|url| members.announce(url, restorable_age))).await;
            Outcome::Announced
        }
        Action::Fetch { url, after } => {
            Outcome::Session(SessionOutcome::Fetched(members.fetch(&url, after).await))
        }
        Action::OpenImage { url } => {
            Outcome::Session(SessionOutcome::ImageOpened(members.open_image(&url).await))
        }
        Action::Store(action) => archive.run(|archive| Ok(action.perform(archive))).await?,
    })
}
