//! Formats Markdown, and replaces the generated blocks of the page (benches/README.md).

use std::ops::Range;
use std::{fs, io};

use crate::contender::about;
use crate::settings::Settings;

/// Replaces the block `name` with the result of `measure`.
pub(crate) fn update(
    settings: &Settings,
    name: &str,
    measure: impl FnOnce() -> io::Result<String>,
) -> io::Result<()> {
    let read = || fs::read_to_string(&settings.page).map_err(about(settings.page.display()));
    find_block(&read()?, name)?;
    let text = format!("\n\n{}\nMachine: {}.\n\n", measure()?, machine()?);
    print!("{text}");
    // The page may have been edited during the measurement.
    let mut page = read()?;
    page.replace_range(find_block(&page, name)?, &text);
    fs::write(&settings.page, page)
}

fn find_block(page: &str, name: &str) -> io::Result<Range<usize>> {
    let (begin, end) = (
        format!("<!-- begin {name} -->"),
        format!("<!-- end {name} -->"),
    );
    match (page.find(&begin), page.find(&end)) {
        (Some(from), Some(to)) if from < to => Ok(from + begin.len()..to),
        _ => Err(io::Error::other(format!(
            "the page needs the lines {begin} and {end}"
        ))),
    }
}

fn machine() -> io::Result<String> {
    let info = fs::read_to_string("/proc/cpuinfo")?;
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cpus = std::thread::available_parallelism()?;
    Ok(format!(
        "{cpus} CPUs, {}",
        model.map_or(std::env::consts::ARCH, |(_, name)| name)
    ))
}

/// A table from lines whose cells are separated by `|`.
pub(crate) fn table(heading: &str, rows: &[String]) -> String {
    let rule = "|---".repeat(heading.split('|').count());
    format!("| {heading} |\n{rule}|\n| {} |\n", rows.join(" |\n| "))
}

/// The sentence that says how long a section was measured.
pub(crate) fn method(settings: &Settings) -> String {
    format!(
        "Medians of {} rounds of {:?}.",
        settings.rounds, settings.duration
    )
}

/// Formats `value` with about three significant digits.
pub(crate) fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0]
        .iter()
        .filter(|&&limit| value < limit)
        .count();
    format!("{value:.decimals$}")
}

/// An integer with thousands separators.
pub(crate) fn count(value: u64) -> String {
    match value {
        0..1000 => value.to_string(),
        _ => format!("{},{:03}", count(value / 1000), value % 1000),
    }
}

/// A row that compares single measurements of quorate and etcd.
pub(crate) fn comparison(name: &str, values: &[f64], unit: &str) -> String {
    let (ours, etcd, ratio) = (number(values[0]), number(values[1]), values[0] / values[1]);
    format!("{name} | {ours} {unit} | {etcd} {unit} | {ratio:.2}")
}
