//! Accepts the connections of the commands that run as services.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// The pause after a failed accept, such as when file descriptors run out.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves each connection in a task that takes one of the `slots`, until the process exits.
pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    slots: Arc<Semaphore>,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) {
    tokio::spawn(async move {
        while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
            let stream = next(&listener).await;
            let serving = serve(stream);
            tokio::spawn(async move {
                serving.await;
                drop(slot);
            });
        }
    });
}

pub(crate) async fn next(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => sleep(PAUSE).await,
        }
    }
}
