//! Measures quorate beside etcd, and regenerates the tables and charts of docs/benchmarks.md.
//!
//! Each section starts its own servers and is saved as soon as it ends. A section that fails leaves
//! its part of the page unchanged, and the others still run.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

mod chart;
mod contender;
mod no_op;
mod overload;
mod page;
mod sample;
mod scaling;
mod settings;
mod v2;
mod v3;

use std::io;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser as _, ValueEnum as _};

use settings::{Section, Settings};

fn main() -> io::Result<ExitCode> {
    let _limit = quorate::server::raise_files();
    if std::env::args().any(|argument| argument == no_op::FLAG) {
        return no_op::serve().map(|()| ExitCode::SUCCESS);
    }
    let settings = Settings::parse();
    let sections = match settings.sections.as_slice() {
        [] => Section::value_variants(),
        selected => selected,
    };
    let mut failed = Vec::new();
    for &section in sections {
        let (name, started) = (format!("{section:?}").to_lowercase(), Instant::now());
        println!("== {name}");
        match page::update(&settings, &name, || measure(section, &settings)) {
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

/// Runs a section and returns its Markdown.
fn measure(section: Section, settings: &Settings) -> io::Result<String> {
    match section {
        Section::V2 => v2::requests(settings),
        Section::V3 => v3::requests(settings),
        Section::Pages => v3::pages(settings),
        Section::Overload => overload::run(settings),
        Section::Watchers => scaling::watchers(settings),
        Section::Memory => v2::memory(settings),
        Section::Keys => scaling::keys(settings),
    }
}
