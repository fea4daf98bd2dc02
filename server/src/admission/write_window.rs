//! Limits the puts and deletes in flight from transactions with several changes, so that such
//! transactions queue before they enter the Raft log.
//!
//! The log's limits count entries and bytes, so it can hold many seconds of such transactions.
//! Keepalives and expiry would wait behind them, cluster time would stop as in an outage, and the
//! member would spend its time on writes that have already timed out.

use std::pin::pin;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::store::v3::{Op, Request};
use quorate_runtime::{FairSemaphore, Owner, V3Error};
use tokio::time::{Instant, timeout_at};

use super::{Limit, Record};

/// The most changes in flight. A slow member applies them in a quarter of a second.
const CHANGES_MAX: usize = 8192;

/// Capacity beyond `CHANGES_MAX`, only for clients that have no changes in flight, so that a busy
/// client cannot shut them out.
const SPARE_CHANGES: usize = 1024;

/// A write waits no longer than this without a leader, so that its client tries another member.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct WriteWindow(FairSemaphore);

impl WriteWindow {
    pub(crate) fn new() -> Self {
        Self(FairSemaphore::new(CHANGES_MAX, SPARE_CHANGES))
    }

    /// Runs `write` once the window has capacity for its changes. The write keeps that capacity
    /// even if the caller gives up, because it stays in the log.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        record: &Record,
        owner: Owner,
        changes: usize,
        has_leader: impl Fn() -> bool,
        write: impl Future<Output = Result<T, V3Error>> + Send + 'static,
    ) -> Result<T, V3Error> {
        let (mut turn, deadline) = (pin!(self.0.acquire(owner, changes)), record.deadline());
        let since = record.age();
        let permit = loop {
            let check = deadline.min(Instant::now() + LEADER_CHECK_INTERVAL);
            if let Ok(permit) = timeout_at(check, &mut turn).await {
                break permit;
            }
            if !has_leader() {
                return Err(RequestError::NotLeader { leader: None }.into());
            }
            if check == deadline {
                record.refuse(Limit::WriteWindow);
                return Err(RequestError::Busy.into());
            }
        };
        record.on_wait(since);
        let task = tokio::spawn(async move {
            let _permit = permit;
            write.await
        });
        task.await.map_err(|_| RequestError::Dropped)?
    }
}

/// The most puts and deletes that a request can run, if that is more than one.
pub(crate) fn changes(request: &Request) -> Option<usize> {
    let Request::Kv(op) = request else {
        return None;
    };
    Some(count(op)).filter(|&count| count > 1)
}

fn count(op: &Op) -> usize {
    let sum = |ops: &[Op]| ops.iter().map(count).sum::<usize>();
    match op {
        Op::Range(_) => 0,
        Op::Put(_) | Op::Delete(_) => 1,
        Op::Txn(txn) => sum(&txn.success).max(sum(&txn.failure)),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::store::v3::{Put, Txn};
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::http::Connection;

    #[test]
    fn only_a_branch_with_several_changes_counts() {
        let txn = |success, failure| {
            Op::Txn(Txn {
                success,
                failure,
                ..Txn::default()
            })
        };
        let puts = |count| vec![Op::Put(Put::default()); count];
        assert_eq!(changes(&Request::Kv(txn(puts(1), puts(1)))), None);
        let nested = vec![txn(puts(2), puts(3)), txn(puts(1), puts(0))];
        assert_eq!(changes(&Request::Kv(txn(puts(2), nested))), Some(4));
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_write_keeps_its_permits_and_a_long_wait_is_refused() {
        let (window, start) = (WriteWindow::new(), Instant::now());
        let connection = Connection::default();
        let record = connection.record();
        let write = |changes, seconds| {
            let work = async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(start.elapsed().as_secs())
            };
            window.run(record, Owner::Client(None), changes, || true, work)
        };
        let abandoned = timeout(Duration::from_secs(1), write(CHANGES_MAX, 12)).await;
        assert!(abandoned.is_err());
        assert_eq!(write(2, 0).await, Err(RequestError::Busy.into()));
        assert_eq!(write(2, 0).await, Ok(12));
        assert_eq!(record.limit(), Some(Limit::WriteWindow));
    }
}
