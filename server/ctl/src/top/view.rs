//! The state of the interactive `top`, and how keys and reports change it.

use crossterm::event::KeyCode;
use quorate_health::usage::Row;

use super::cluster::Cluster;
use super::tables::{self, Grid, LOAD, Table};

pub(super) struct View {
    /// The last report. It has no members until the first one arrives.
    pub(super) cluster: Cluster,
    pub(super) table: Table,
    /// The row of `table` whose requests are shown instead.
    pub(super) opened: Option<Row>,
    /// The heading of the column to sort by, or [`LOAD`].
    pub(super) order: &'static str,
    pub(super) ago: u64,
    limit: usize,
    /// The positions of the selected row and of the first visible one, and how many rows fit.
    pub(super) selected: usize,
    pub(super) first: usize,
    page: usize,
}

impl View {
    pub(super) fn new(table: Table, order: &'static str, limit: usize, ago: u64) -> Self {
        Self {
            cluster: Cluster::default(),
            table,
            opened: None,
            order,
            ago,
            limit,
            selected: 0,
            first: 0,
            page: 1,
        }
    }

    /// The selection follows its row, unless it is at the top.
    pub(super) fn on_report(&mut self, cluster: Cluster) {
        let selected = self.selected_row().filter(|_| self.selected > 0);
        self.cluster = cluster;
        self.select(selected);
    }

    pub(super) fn on_key(&mut self, key: KeyCode) {
        let (table, tables) = (self.table as usize, Table::ALL.len());
        #[expect(clippy::wildcard_enum_match_arm, reason = "other keys do nothing")]
        match key {
            KeyCode::Tab => self.switch((table + 1) % tables),
            KeyCode::BackTab => self.switch((table + tables - 1) % tables),
            KeyCode::Char(digit @ '1'..='5') => self.switch(digit as usize - '1' as usize),
            KeyCode::Left | KeyCode::Char('<') => self.sort_by_next(<[_]>::reverse),
            KeyCode::Right | KeyCode::Char('>') => self.sort_by_next(|_| ()),
            KeyCode::Up | KeyCode::Char('k') => self.selected = self.selected.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => self.selected += 1,
            KeyCode::PageUp => self.selected = self.selected.saturating_sub(self.page),
            KeyCode::PageDown => self.selected += self.page,
            KeyCode::Home => self.selected = 0,
            KeyCode::End => self.selected = self.grid().rows.len(),
            KeyCode::Enter if self.shown() != Table::Request => {
                self.opened = self.selected_row();
                self.selected = 0;
            }
            KeyCode::Esc | KeyCode::Backspace => {
                let opened = self.opened.take();
                self.select(opened);
            }
            _ => {}
        }
    }

    /// Keeps the selection among the `rows`, and within the `page` of them that is visible.
    pub(super) fn scroll(&mut self, rows: usize, page: usize) {
        self.page = page.max(1);
        self.selected = self.selected.min(rows.saturating_sub(1));
        let first = self.first.min(rows.saturating_sub(self.page));
        self.first = first.clamp((self.selected + 1).saturating_sub(self.page), self.selected);
    }

    pub(super) fn grid(&self) -> Grid {
        if self.table == Table::Rule {
            return Grid::of_rules(&tables::busiest_rules(&self.cluster, self.limit));
        }
        Grid::of_rows(self.shown(), &self.rows())
    }

    fn shown(&self) -> Table {
        self.opened.as_ref().map_or(self.table, |_| Table::Request)
    }

    fn rows(&self) -> Vec<Row> {
        let mut rows = self.shown().rows(&self.cluster).to_vec();
        rows.retain(|row| self.opened.as_ref().is_none_or(|it| it.includes(row)));
        if self.opened.is_some() && self.table == Table::Client {
            // The title names the client, which leaves more width for the keys.
            rows.iter_mut().for_each(|row| row.address = None);
        }
        tables::sort(&mut rows, self.order);
        rows.truncate(self.limit);
        rows
    }

    fn selected_row(&self) -> Option<Row> {
        self.rows().into_iter().nth(self.selected)
    }

    fn select(&mut self, row: Option<Row>) {
        let find = |name| self.rows().iter().position(|it| tables::name(it) == name);
        self.selected = (row.as_ref().map(tables::name).and_then(find)).unwrap_or(self.selected);
    }

    fn switch(&mut self, table: usize) {
        (self.table, self.opened, self.selected) = (Table::ALL[table], None, 0);
    }

    /// Sorts by the next column that is not empty, in the direction that `arrange` gives them.
    fn sort_by_next(&mut self, arrange: fn(&mut [&'static str])) {
        let mut orders = Grid::of_rows(self.shown(), self.shown().rows(&self.cluster)).headings;
        orders.pop();
        orders.push(LOAD);
        arrange(&mut orders);
        let next = orders.iter().skip_while(|&&it| it != self.order).nth(1);
        (self.order, self.selected) = (next.copied().unwrap_or(orders[0]), 0);
    }
}
