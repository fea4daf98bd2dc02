//! Makes writes wait for their permits in the write window. See [`WriteWeight`].

use std::pin::pin;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::session::WriteWeight;
use quorate_runtime::{FairPermit, Node, Owner};
use tokio::time::{Instant, timeout_at};

use super::record::Record;
use super::report::Limit;

/// A write of one change and up to this size is not worth a task of its own.
const SMALL_BYTES_MAX: usize = 16 << 10;

/// A write waits no longer than this without a leader, so that its client tries another member.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Record {
    /// The permits for a small write, while the window has plenty.
    pub(crate) fn try_start_write(&self, node: &Node, weight: WriteWeight) -> Option<FairPermit> {
        if weight.changes > 1 || weight.bytes > SMALL_BYTES_MAX {
            return None;
        }
        let window = &self.budget().write_window;
        window.take_uncontended(permits(node, weight))
    }

    /// Runs `write` once it has its permits. It keeps them even if the caller gives up, because it
    /// stays in the log.
    pub(crate) async fn write_in_turn<T: Send + 'static>(
        &self,
        node: &Node,
        owner: Owner,
        weight: WriteWeight,
        write: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, RequestError> {
        let has_leader = || node.leader_changes().borrow().is_some();
        run(self, owner, permits(node, weight), has_leader, write).await
    }
}

fn permits(node: &Node, weight: WriteWeight) -> usize {
    weight.permits(node.membership().members().len())
}

async fn run<T: Send + 'static>(
    record: &Record,
    owner: Owner,
    permits: usize,
    has_leader: impl Fn() -> bool,
    write: impl Future<Output = T> + Send + 'static,
) -> Result<T, RequestError> {
    let mut turn = pin!(record.budget().write_window.acquire(owner, permits));
    let (since, deadline) = (record.age(), record.client_deadline());
    // The wait needs no limit of its own, because every write ahead has the request timeout.
    let permit = loop {
        let check = Instant::now() + LEADER_CHECK_INTERVAL;
        let check = deadline.map_or(check, |it| it.min(check));
        if let Ok(permit) = timeout_at(check, &mut turn).await {
            break permit;
        }
        if !has_leader() {
            return Err(RequestError::NotLeader { leader: None });
        }
        if Some(check) == deadline {
            record.refuse(Limit::WriteWindow);
            return Err(RequestError::Busy);
        }
    };
    record.on_wait(since);
    let task = tokio::spawn(async move {
        let _permit = permit;
        write.await
    });
    task.await.or(Err(RequestError::Dropped))
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::http::Connection;

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_behind_an_abandoned_one_until_its_deadline_or_the_loss_of_the_leader() {
        let (connection, start) = (Connection::default(), Instant::now());
        let [patient, hurried] = [(); 2].map(|()| Record::new(connection.record(), 0, None));
        hurried.set_timeout(Duration::from_secs(20));
        let write = |record, permits, has_leader, seconds| {
            let work = async move {
                sleep(Duration::from_secs(seconds)).await;
                start.elapsed().as_secs()
            };
            run(
                record,
                Owner::Client(None),
                permits,
                move || has_leader,
                work,
            )
        };
        let abandoned = write(&patient, WriteWeight::SHARED_PERMITS, true, 60);
        assert!(timeout(Duration::from_secs(1), abandoned).await.is_err());

        let no_leader = RequestError::NotLeader { leader: None };
        assert_eq!(write(&patient, 1, false, 0).await, Err(no_leader));
        assert_eq!(start.elapsed().as_secs(), 6);
        assert_eq!(write(&hurried, 1, true, 0).await, Err(RequestError::Busy));
        assert_eq!(hurried.limit(), Some(Limit::WriteWindow));
        assert_eq!(write(&patient, 1, true, 0).await, Ok(60));
    }
}
