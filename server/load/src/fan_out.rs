//! Tracks each write of a watch workload until every watcher has received its event.
//!
//! A written value starts with `~` and the number of its request, so that watchers can identify an
//! event without parsing JSON.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{BufRead as _, Cursor};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::report::{Failure, Report, record};

pub(super) type Watcher = LocalBoxFuture<'static, Result<(), Failure>>;

const MARKER: u8 = b'~';

pub(super) struct FanOut {
    watchers: usize,
    window: Semaphore,
    window_size: u32,
    /// By request number: when the write was due, and how many watchers still lack its event.
    pending: RefCell<BTreeMap<u64, (Instant, usize)>>,
    report: Rc<RefCell<Report>>,
}

impl FanOut {
    pub(super) fn new(watchers: usize, window_size: u32, report: Rc<RefCell<Report>>) -> Self {
        Self {
            watchers,
            window: Semaphore::new(window_size as usize),
            window_size,
            pending: RefCell::default(),
            report,
        }
    }

    /// Waits for a place in the window, and returns the value that request `number` must write.
    pub(super) async fn begin(&self, number: u64, due: Option<Instant>, bytes: usize) -> Bytes {
        self.window
            .acquire()
            .await
            .expect("the semaphore is never closed")
            .forget();
        let due = due.unwrap_or_else(Instant::now);
        self.pending
            .borrow_mut()
            .insert(number, (due, self.watchers));
        let mut value = format!("{}{number}x", char::from(MARKER)).into_bytes();
        value.resize(bytes.max(value.len()), b'x');
        value.into()
    }

    pub(super) fn end(&self, number: u64) {
        if self.pending.borrow_mut().remove(&number).is_some() {
            self.window.add_permits(1);
        }
    }

    pub(super) async fn drained(&self) {
        drop(self.window.acquire_many(self.window_size).await);
    }

    fn deliver(&self, number: u64) {
        let mut pending = self.pending.borrow_mut();
        let Some((due, missing)) = pending.get_mut(&number) else {
            return;
        };
        let mut report = self.report.borrow_mut();
        report.succeeded += 1;
        record(&mut report.latency, due.elapsed(), 1);
        *missing -= 1;
        if *missing == 0 {
            drop(pending);
            self.end(number);
        }
    }
}

/// Finds the first request number on each line of a stream. A second one belongs to `prevNode`.
#[derive(Clone, Copy, Default)]
pub(super) enum EventScanner {
    #[default]
    Searching,
    InNumber(u64),
    SkippingLine,
}

impl EventScanner {
    pub(super) fn scan(&mut self, mut bytes: &[u8], fan_out: &FanOut) {
        while let Some((&byte, rest)) = bytes.split_first() {
            *self = match *self {
                Self::Searching => {
                    if !skip_past(&mut bytes, MARKER) {
                        return;
                    }
                    Self::InNumber(0)
                }
                Self::SkippingLine => {
                    if !skip_past(&mut bytes, b'\n') {
                        return;
                    }
                    Self::Searching
                }
                Self::InNumber(number) if byte.is_ascii_digit() => {
                    bytes = rest;
                    Self::InNumber(number.wrapping_mul(10).wrapping_add((byte - b'0').into()))
                }
                Self::InNumber(number) => {
                    fan_out.deliver(number);
                    Self::SkippingLine
                }
            };
        }
    }
}

fn skip_past(bytes: &mut &[u8], wanted: u8) -> bool {
    let count = Cursor::new(*bytes).skip_until(wanted).unwrap_or_default();
    bytes
        .split_off(..count)
        .is_some_and(|skipped| skipped.ends_with(&[wanted]))
}
