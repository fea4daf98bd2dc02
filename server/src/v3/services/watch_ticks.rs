//! The occasional inputs of a watch stream: its timers, and changes to users and roles.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep};

use crate::http::wake_filter::WakeFilter;

/// How often unused extra credit is taken back from a watch.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) enum Tick {
    AuthChange,
    /// It is time to take back unused extra credit.
    Trim,
    Progress,
}

pub(crate) struct Ticks {
    filter: WakeFilter,
    auth_changes: BoxStream<'static, ()>,
    progress: Interval,
    trim: Option<Pin<Box<Sleep>>>,
}

impl Ticks {
    pub(crate) fn new(auth_changes: watch::Receiver<()>, progress_interval: Duration) -> Self {
        let mut progress = interval_at(Instant::now() + progress_interval, progress_interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let next = |mut changes: watch::Receiver<()>| async move {
            changes.changed().await.ok().map(|()| ((), changes))
        };
        Self {
            filter: WakeFilter::default(),
            auth_changes: stream::unfold(auth_changes, next).fuse().boxed(),
            progress,
            trim: None,
        }
    }

    /// Polls for the next tick. The trim timer starts only if the stream `has_extra_credit`.
    pub(crate) fn poll(&mut self, context: &Context<'_>, has_extra_credit: bool) -> Poll<Tick> {
        if has_extra_credit && self.trim.is_none() {
            self.trim = Some(Box::pin(sleep(TRIM_INTERVAL)));
            self.filter.reset();
        }
        self.filter.poll(context, |context| {
            if self.auth_changes.poll_next_unpin(context) == Poll::Ready(Some(())) {
                return Poll::Ready(Tick::AuthChange);
            }
            if let Some(trim) = &mut self.trim
                && trim.as_mut().poll(context).is_ready()
            {
                self.trim = None;
                return Poll::Ready(Tick::Trim);
            }
            self.progress.poll_tick(context).map(|_| Tick::Progress)
        })
    }
}
