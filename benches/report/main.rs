//! Measures quorate beside etcd, and regenerates the tables and charts of benches/README.md.
//!
//! Each section starts its own servers and is saved as soon as it ends. A section that fails leaves
//! its part of the page unchanged, and the others still run.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

mod backup;
mod chart;
mod contender;
mod events;
#[cfg(target_os = "linux")]
mod failover;
#[cfg(target_os = "linux")]
mod headline;
mod idle;
mod keepalives;
mod kubernetes;
#[cfg(target_os = "linux")]
mod link;
#[cfg(target_os = "linux")]
mod network;
mod no_op;
mod overload;
mod page;
mod quiet;
mod reconnects;
mod sample;
mod scaling;
mod settings;
mod tls;
mod tool;
mod v2;
mod v3;
mod values;

use std::io;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser as _, ValueEnum as _};

use settings::{Section, Settings};

fn main() -> io::Result<ExitCode> {
    // Raises the limit on open files, since some sections have thousands of connections.
    let _limit = quorate_util::files::raise_limit();
    if std::env::args().any(|argument| argument == no_op::FLAG) {
        return no_op::serve().map(|()| ExitCode::SUCCESS);
    }
    let settings = Settings::parse();
    // A copy that `network::isolate` has started runs only the section that the variable names.
    #[cfg(target_os = "linux")]
    if let Ok(name) = std::env::var(network::ISOLATED) {
        let measure = match name.as_str() {
            "headline" => headline::run,
            "failover" => failover::run,
            _ => network::run,
        };
        let result = page::update(&settings, &name, || measure(&settings));
        return result.map(|()| ExitCode::SUCCESS);
    }
    let sections = match settings.sections.as_slice() {
        [] => Section::value_variants(),
        selected => selected,
    };
    let mut failed = Vec::new();
    for &section in sections {
        let (name, started) = (format!("{section:?}").to_lowercase(), Instant::now());
        println!("== {name}");
        match update(section, &name, &settings) {
            Ok(()) => println!("== {name} took {:.0?}", started.elapsed()),
            Err(error) => {
                println!("== {name} failed: {error}");
                failed.push(name);
            }
        }
    }
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("failed sections: {}", failed.join(" "));
    Ok(ExitCode::FAILURE)
}

/// Runs a section and saves its Markdown.
fn update(section: Section, name: &str, settings: &Settings) -> io::Result<()> {
    let measure = match section {
        #[cfg(target_os = "linux")]
        Section::Headline | Section::Network | Section::Failover => return network::isolate(name),
        Section::Kubernetes => kubernetes::run,
        Section::Quiet => quiet::run,
        Section::Events => events::run,
        Section::Values => values::run,
        Section::V2 => v2::requests,
        Section::V3 => v3::requests,
        Section::Tls => tls::run,
        Section::Reconnects => reconnects::run,
        Section::Pages => v3::pages,
        Section::Overload => overload::run,
        Section::Watchers => scaling::watchers,
        Section::Memory => v2::memory,
        Section::Keys => scaling::keys,
        Section::Idle => idle::run,
        Section::Backup => backup::run,
    };
    page::update(settings, name, || measure(settings))
}
