//! `top`: adds up what each member has counted by client, prefix, method and request.
//!
//! `cluster` collects the counts, and `tables` turns them into text. This file prints that once. On
//! a terminal, `view` has the state that keys change, `layout` fits it to the screen, and only
//! `terminal` does I/O.

mod cluster;
mod layout;
mod tables;
mod terminal;
mod view;

use std::io::{self, IsTerminal as _};

use clap::Args;
use quorate_health::usage::Row;

use crate::client::{Client, Request};
use crate::error::Result;
use crate::limit;
use crate::options::Options;
use crate::output::{self, outln, printable};
use cluster::{Cluster, MemberLoad};
use tables::{Grid, Order, Table};
use terminal::Terminal;
use view::View;

#[derive(Args)]
pub(crate) struct Top {
    /// Show only this table or, on a terminal, start with it
    #[arg(long, value_name = "TABLE")]
    by: Option<Table>,
    /// Order the rows by this. For `load`, stalled clients come first
    #[arg(long, value_name = "COLUMN", default_value = "load")]
    sort: Order,
    /// The rows of each table [default: 5, or 20 with --by, or all on a terminal]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// The length of the period, up to 10m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_period)]
    last: u64,
    /// How long ago the period ended
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_period)]
    ago: u64,
    /// Print once and exit, as with --json or when the output is not a terminal
    #[arg(long)]
    once: bool,
}

impl Top {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let request = Request::get("/admin/top").query("seconds", self.last.max(1));
        let request = request.query("ago", self.ago);
        let limit = self.limit.unwrap_or(usize::MAX);
        if !self.once && !options.is_json() && io::stdout().is_terminal() {
            // Any prompt for the password must come first.
            options.authorization()?;
            if let Some(terminal) = Terminal::open()? {
                let table = self.by.unwrap_or(Table::Client);
                let view = View::new(table, self.sort.column(), limit, self.ago);
                return terminal.run(options, &request, view).await;
            }
        }
        let mut cluster = Cluster::collect(&Client::connect(options).await?, &request).await?;
        for rows in cluster.tables_mut() {
            tables::sort(rows, self.sort.column());
            rows.truncate(limit);
        }
        if options.is_json() {
            output::json(&cluster);
        } else {
            self.print(&cluster);
        }
        Ok(())
    }

    /// Scripts may read this output, so held leases appear only with `--sort leases`.
    fn print(&self, cluster: &Cluster) {
        outln!("{}\n", printable(&tables::summary(cluster, self.ago)));
        Grid::of_members(&cluster.members).print();
        for MemberLoad { name, error, .. } in &cluster.members {
            if let Some(error) = error {
                outln!("{}", printable(&format!("{name} is not counted: {error}")));
            }
        }
        let limit = self.limit.unwrap_or(if self.by.is_some() { 20 } else { 5 });
        for table in [Table::Client, Table::Prefix, Table::Method, Table::Request] {
            if self.by.map_or(table != Table::Method, |by| by == table) {
                let mut rows = table.rows(cluster).to_vec();
                if self.sort != Order::Leases {
                    rows.retain_mut(hide_leases);
                }
                outln!("");
                Grid::of_rows(table, &rows[..rows.len().min(limit)]).print();
            }
        }
        if self.by.is_none() && !cluster.limits.is_empty() {
            outln!("");
            limit::print(&tables::busiest_rules(cluster, limit));
        }
    }
}

/// Returns whether the row has more to show.
fn hide_leases(row: &mut Row) -> bool {
    let is_idle = row.load == 0.0 && row.watches == 0 && row.memory_bytes == 0;
    row.leases_held.take().unwrap_or(0) == 0 || !is_idle
}

fn parse_period(text: &str) -> std::result::Result<u64, String> {
    let seconds = quorate_util::values::duration(text)?.as_secs();
    (seconds <= 600)
        .then_some(seconds)
        .ok_or_else(|| "members keep only the last 10m".to_owned())
}
