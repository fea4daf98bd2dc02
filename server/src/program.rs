//! The `quorate` program: parses the configuration, handles signals and sets the exit status.

use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use quorate_config::logging::{self, LogLevel};
use quorate_config::systemd::{self, notify};
use quorate_config::{Invocation, LogOptions, Program, Settings, gateway, parse_as};
use quorate_util::files::raise_limit;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{Level, info, warn};

use crate::gateway::{Gateway, GatewayError};
use crate::server::{ServeError, Server};
use crate::start;

const SERVERS: [&str; 2] = ["quorate", "etcd"];

const TOOLS: [&str; 3] = ["quoratectl", "etcdctl", "etcdutl"];

/// Runs the program with the arguments and the environment of this process.
#[must_use]
pub fn main() -> ExitCode {
    // etcd's image has no entry point, so commands written for it start with a program. This
    // server is the entry point of quorate's image, and receives that program as an argument.
    let mut args = std::env::args_os().peekable();
    let own_name = args.next();
    if let Some(tool) = args.next_if(|first| is_program(first, &TOOLS)) {
        let error = Command::new(&tool).args(args).exec();
        return fail(&format_args!("cannot run {}: {error}", tool.display()));
    }
    let name = args
        .next_if(|first| is_program(first, &SERVERS))
        .or(own_name);
    let program = if name.is_some_and(|name| is_program(&name, &["etcd"])) {
        Program::Etcd
    } else {
        Program::Quorate
    };
    let result = match parse_as(program, args, std::env::vars_os()) {
        Ok(Invocation::Serve(settings)) if settings.is_dry_run => return dry_run(&settings),
        Ok(Invocation::Serve(settings)) => run(*settings).map_err(|error| fail(&error)),
        Ok(Invocation::Gateway(options)) => run_gateway(*options).map_err(|error| fail(&error)),
        Ok(Invocation::Print(text)) => {
            // Ignore a closed pipe, as with `| head`.
            let _ = io::stdout().write_all(text.as_bytes());
            Ok(())
        }
        Err(error) => Err(fail(&error)),
    };
    result.err().unwrap_or(ExitCode::SUCCESS)
}

/// Whether `arg` is one of `names` or a path to one, and not a flag like `--data-dir=/srv/etcd`.
fn is_program(arg: &OsStr, names: &[&str]) -> bool {
    let is_flag = arg.as_encoded_bytes().starts_with(b"-");
    !is_flag && names.iter().any(|name| Path::new(arg).ends_with(name))
}

fn fail(error: &dyn Display) -> ExitCode {
    systemd::print(Level::ERROR, format_args!("quorate: {error}"));
    ExitCode::FAILURE
}

fn dry_run(settings: &Settings) -> ExitCode {
    let result = start::dry_run(settings);
    // Ignore a closed pipe, as with `| head`.
    let _ = write!(io::stdout(), "{result}");
    if result.is_refusal() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn run(settings: Settings) -> Result<(), ServeError> {
    let (log_level, log) = logging::start(settings.log_level, settings.log_format, &settings.logs)?;
    serve(settings, log_level).inspect_err(|error| log.log_exit(error))
}

fn serve(mut settings: Settings, log_level: LogLevel) -> Result<(), ServeError> {
    info!(version = env!("CARGO_PKG_VERSION"), "quorate");
    for warning in &settings.warnings {
        warn!("{warning}");
    }
    settings.connections_max = start::room_for_connections(&settings)?;
    settings.worker_threads = worker_threads(&settings);
    // Use the multi-threaded runtime even for one worker. A `current_thread` runtime makes a system
    // call for each task that another thread wakes, and the thread that drives the member wakes one
    // for every response.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(settings.worker_threads)
        .enable_all()
        .build()?;
    let served = runtime.block_on(async {
        let mut stop = std::pin::pin!(stop_signal()?);
        let server = tokio::select! {
            started = Server::start(&settings, log_level) => started?,
            () = &mut stop => return Ok(()),
        };
        notify("READY=1\nSTATUS=serving clients\n");
        let stop = async {
            stop.await;
            notify("STOPPING=1\nSTATUS=stopping\n");
        };
        server.run(stop).await
    });
    // Do not wait for blocking tasks, which may be stuck on a hung file system.
    runtime.shutdown_background();
    served
}

/// Resolves `--worker-threads 0`. With two cores, a member is fastest if it leaves one to its
/// peer and storage threads.
fn worker_threads(settings: &Settings) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match settings.worker_threads {
        0 if cores == 2 && !settings.proxy.is_wanted => 1,
        0 => cores,
        given => given,
    }
}

fn run_gateway(options: gateway::Options) -> Result<(), GatewayError> {
    let outputs = LogOptions::stderr();
    let (_, _flush_guard) = logging::start(&options.log_level, options.log_format, &outputs)?;
    // Set 64 descriptors aside. Each relayed connection needs two.
    let connections = raise_limit().saturating_sub(64) / 2;
    info!(connections, "starting gateway");
    let runtime = tokio::runtime::Runtime::new()?;
    let served = runtime.block_on(async {
        let mut stop = std::pin::pin!(stop_signal()?);
        let gateway = tokio::select! {
            started = Gateway::start(options) => started?,
            () = &mut stop => return Ok(()),
        };
        notify("READY=1\n");
        tokio::select! {
            () = gateway.run(connections) => {}
            () = stop => {}
        }
        Ok(())
    });
    runtime.shutdown_background();
    served
}

fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    // SIGHUP must not end the process: certificate rotation tools send it even if TLS is unused.
    let hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        let _hangup = hangup;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
