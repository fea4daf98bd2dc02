//! A thread with a tokio runtime of its own, for tasks that other work must not delay.

use std::io;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread that runs the tasks spawned on its handle. Dropping this cancels them, without waiting.
#[derive(Debug)]
pub struct RuntimeThread {
    handle: Handle,
    /// Dropping the sender stops the thread.
    running: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

impl RuntimeThread {
    /// Starts the thread. Linux shows the first 15 bytes of its name.
    ///
    /// # Errors
    /// The system has no thread or file descriptor left.
    pub fn start(name: &str) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (started, start) = std::sync::mpsc::channel();
        let mut builder = Builder::new_current_thread();
        builder.enable_all().thread_name(format!("{name}-io"));
        // Built on its thread, because a runtime must not be dropped inside the caller's.
        let run = move || match builder.build() {
            Ok(runtime) => {
                let _ = started.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
                // A blocking task may be stuck on a hung file system or DNS server.
                runtime.shutdown_background();
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(Self {
            handle: start.recv().map_err(io::Error::other)??,
            running: Some((stop, thread)),
        })
    }

    /// Spawns tasks on the thread, and registers sockets and timers with it.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Cancels the tasks, and blocks until the one that is running has returned.
    pub(crate) fn stop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}
