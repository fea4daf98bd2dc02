//! Encodes the metrics for one scrape at a time, however many clients request them or give up.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use quorate_runtime::internal::CONTENT_TYPE;
use quorate_util::task::spawn_blocking;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Holds the last result, and when its encoding began.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scraper(Arc<Mutex<Option<(Instant, Bytes)>>>);

impl Scraper {
    /// Awaits `refresh`, and then runs `encode` on a blocking thread. A request reuses the last
    /// result only if that encoding began after the request arrived. All requests that queue during
    /// one encoding therefore share the next, and none gets stale values.
    pub(crate) async fn scrape(
        &self,
        refresh: impl Future<Output = ()>,
        encode: impl FnOnce() -> String + Send + 'static,
    ) -> http::Response<Bytes> {
        let arrived = Instant::now();
        let mut last = Arc::clone(&self.0).lock_owned().await;
        let text = match &*last {
            Some((began, text)) if *began > arrived => Ok(text.clone()),
            _ => {
                let began = Instant::now();
                refresh.await;
                // Move the lock into the thread. Encoding goes on if the client leaves, and no
                // second one may start meanwhile.
                spawn_blocking(move || {
                    let text: Bytes = encode().into_boxed_str().into_boxed_bytes().into();
                    *last = Some((began, text.clone()));
                    text
                })
                .await
            }
        };
        let status = match text {
            Ok(_) => StatusCode::OK,
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let mut response = http::Response::new(text.unwrap_or_default());
        *response.status_mut() = status;
        let kind = HeaderValue::from_static(CONTENT_TYPE);
        (response.headers_mut()).insert(http::header::CONTENT_TYPE, kind);
        response
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::sync::mpsc;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn abandoned_scrapes_start_one_thread_and_waiting_ones_share_a_result() {
        static STARTED: AtomicUsize = AtomicUsize::new(0);

        let encode = || STARTED.fetch_add(1, SeqCst).to_string();
        let (scraper, (release, released)) = (Scraper::default(), mpsc::channel::<()>());
        let blocked = move || released.recv().map_or_else(|_| encode(), |()| encode());
        assert!(scraper.scrape(async {}, blocked).now_or_never().is_none());
        for _ in 0..500 {
            assert!(scraper.scrape(async {}, encode).now_or_never().is_none());
        }
        let mut waiting: Vec<_> = (0..20)
            .map(|_| Box::pin(scraper.scrape(async {}, encode)))
            .collect();
        waiting.retain_mut(|it| it.now_or_never().is_none());
        drop(release);
        let responses = join_all(waiting).await;
        assert!(responses.len() == 20 && responses.iter().all(|it| it.body() == "1"));
        assert_eq!(STARTED.load(SeqCst), 2);
    }
}
