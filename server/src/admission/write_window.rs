//! Makes writes wait for their permits in the write window. See [`WriteWeight`].

use std::pin::pin;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::session::WriteWeight;
use quorate_core::store::v3::Request;
use quorate_runtime::Node;
use quorate_runtime::internal::{FairPermit, Owner};
use tokio::time::{Instant, timeout_at};

use super::record::Record;
use super::report::Limit;

/// A write of one change and up to this size is not worth a task of its own.
const SMALL_BYTES_MAX: usize = 16 << 10;

/// A write waits no longer than this without a leader, so that its client tries another member.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The permits of a write that has waited for them.
pub(crate) struct WriteTurn(FairPermit);

impl Record {
    /// The permits for a small write, while the window has plenty.
    pub(crate) fn try_start_write(&self, node: &Node, weight: WriteWeight) -> Option<FairPermit> {
        if weight.changes > 1 || weight.bytes > SMALL_BYTES_MAX || weight.cost.is_none() {
            return None;
        }
        let window = &self.budget().write_window;
        window.take_uncontended(permits(node, weight))
    }

    /// Waits for the permits of a write whose cost is known.
    pub(crate) async fn write_turn(
        &self,
        node: &Node,
        owner: Owner,
        weight: WriteWeight,
    ) -> Result<WriteTurn, RequestError> {
        let has_leader = || node.leader_changes().borrow().is_some();
        wait(self, owner, permits(node, weight), has_leader).await
    }

    /// Like [`Self::write_turn`], and measures the cost if that depends on the stored keys.
    pub(crate) async fn v3_write_turn(
        &self,
        node: &Node,
        owner: Owner,
        weight: WriteWeight,
        request: &Request,
    ) -> Result<WriteTurn, RequestError> {
        if weight.cost.is_some() {
            return self.write_turn(node, owner, weight).await;
        }
        let measure = || {
            let request = request.clone();
            node.inspect_store(move |store| weight.measured(store, &request))
        };
        let mut before = measure().await?;
        // The cost has a limit, and each repetition follows its growth by a quarter.
        loop {
            let turn = self.write_turn(node, owner.clone(), before).await?;
            let after = measure().await?;
            if before.covers(after) {
                return Ok(turn);
            }
            before = after;
        }
    }
}

impl WriteTurn {
    /// Runs `write`, which keeps the permits even if the caller gives up: it stays in the log.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        write: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, RequestError> {
        let task = tokio::spawn(async move {
            let _permit = self.0;
            write.await
        });
        task.await.or(Err(RequestError::Dropped))
    }
}

fn permits(node: &Node, weight: WriteWeight) -> usize {
    weight.permits(node.membership().members().len())
}

async fn wait(
    record: &Record,
    owner: Owner,
    permits: usize,
    has_leader: impl Fn() -> bool,
) -> Result<WriteTurn, RequestError> {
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
    Ok(WriteTurn(permit))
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
            let turn = wait(record, Owner::Client(None), permits, move || has_leader);
            async move { turn.await?.run(work).await }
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
