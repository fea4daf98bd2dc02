//! Runs the interactive `top`: takes over the terminal, and draws after each key and each report.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::{Duration, Instant};
use std::{panic, process, thread};

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use crossterm::style::{Attribute, Print, SetAttribute};
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen,
    LeaveAlternateScreen,
};
use crossterm::{execute, queue};
use futures_util::future::OptionFuture;
use rustix::process::Signal;
use tokio::sync::mpsc::{self, Sender};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::layout;
use super::view::View;
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::signals::{self, Signals};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the age of an outdated report current.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// For a terminal that does not know its size, such as a serial console.
const DEFAULT_SIZE: (u16, u16) = (80, 24);

/// The exit status of a Rust program that has panicked.
const PANICKED: i32 = 101;

/// Restores the terminal when dropped.
pub(super) struct Terminal {
    signals: Signals,
}

impl Terminal {
    /// Returns `None` if there is no terminal to read keys from.
    pub(super) fn open() -> Result<Option<Self>> {
        if !io::stdin().is_terminal() && File::open("/dev/tty").is_err() {
            return Ok(None);
        }
        let this = Self {
            signals: Signals::new()?,
        };
        // Unwinding would restore the terminal only after the message, and so erase it.
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            restore();
            report(info);
            process::exit(PANICKED);
        }));
        terminal::enable_raw_mode()?;
        execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)?;
        Ok(Some(this))
    }

    /// Until the first report, an error that a retry cannot fix ends the command. Any other is
    /// returned on quitting, since the screen may show only its beginning.
    pub(super) async fn run(
        mut self,
        options: &Options,
        request: &Request,
        mut view: View,
    ) -> Result<()> {
        let (sender, mut events) = mpsc::channel(1);
        thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
        let (sender, mut reports) = mpsc::channel(1);
        let mut refreshing = pin!(refresh(options, request, sender));
        let (mut reported_at, mut failure) = (Instant::now(), None::<Error>);
        let signal = loop {
            draw(&mut view, reported_at.elapsed(), failure.as_ref())?;
            let is_starting = view.cluster.members.is_empty();
            tokio::select! {
                () = &mut refreshing => {}
                () = sleep(REDRAW_INTERVAL) => {}
                signal = self.signals.recv() => break signal,
                Some(report) = reports.recv() => match report {
                    Ok(cluster) => {
                        view.on_report(cluster);
                        (reported_at, failure) = (Instant::now(), None);
                    }
                    Err(error) if is_starting && !error.is_transient() => return Err(error),
                    Err(error) => failure = Some(error),
                },
                Some(event) = events.recv() => if let Event::Key(key) = event? {
                    match (key.modifiers, key.code) {
                        (KeyModifiers::CONTROL, KeyCode::Char('c')) => break Signal::INT,
                        (_, KeyCode::Char('q')) => {
                            return failure.filter(|_| is_starting).map_or(Ok(()), Err);
                        }
                        (_, code) => view.on_key(code),
                    }
                },
            }
        };
        Err(Error::silent(signals::exit_code(signal.as_raw())))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        restore();
    }
}

/// Ignores errors, because the terminal may be gone.
fn restore() {
    let _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
    let _ = terminal::disable_raw_mode();
}

/// Sends each report, or the reason why there is none. Never returns.
async fn refresh(options: &Options, request: &Request, reports: Sender<Result<Cluster>>) {
    let send = async |report| {
        let _ = reports.send(report).await;
        sleep(REFRESH_INTERVAL).await;
    };
    let client = loop {
        match Client::connect(options).await {
            Ok(client) => break client,
            Err(error) => send(Err(error)).await,
        }
    };
    loop {
        let report = Cluster::collect(&client, request).await;
        // Learns of new members to fail over to. The next report shows any error.
        let sync = OptionFuture::from(report.is_ok().then(|| client.sync()));
        let _ = tokio::join!(send(report), sync);
    }
}

fn draw(view: &mut View, age: Duration, failure: Option<&Error>) -> io::Result<()> {
    let size = terminal::size().ok().filter(|it| it.0 > 0 && it.1 > 0);
    let (width, height) = size.unwrap_or(DEFAULT_SIZE);
    let error = failure.map(Error::to_string);
    let lines = layout::screen(view, age, error.as_deref(), (width.into(), height.into()));
    // One write for the whole screen avoids flicker.
    let mut bytes = Vec::new();
    for (y, (attribute, text)) in (0..height).zip(lines) {
        queue!(bytes, MoveTo(0, y), Clear(ClearType::CurrentLine))?;
        queue!(
            bytes,
            SetAttribute(attribute),
            Print(text),
            SetAttribute(Attribute::Reset)
        )?;
    }
    io::stdout().write_all(&bytes)?;
    io::stdout().flush()
}
