//! Fits the [`View`] to a terminal of any size, as lines of harmless text.

use std::time::Duration;

use crossterm::style::Attribute::{self, Bold, Reset, Reverse};
use quorate_util::text::counted;

use super::cluster::Cluster;
use super::tables::{self, Grid, Table};
use super::view::View;

/// The status, the title, the headings and the hints.
const FIXED_LINES: usize = 4;

/// A report of this age is shown as outdated, even if its successor has not failed yet.
const OUTDATED_AFTER: Duration = Duration::from_secs(7);

/// A narrow terminal loses the other columns first, and then these from the last to the first.
const PRIORITIES: [&str; 7] = [
    "STALLED",
    "REFUSED/S",
    "CALLS/S",
    "LEASES",
    "WATCHES",
    "OUT/S",
    "MEAN",
];

/// A key is not shortened further for the sake of the client that follows it.
const KEY_WIDTH_MIN: usize = 16;

const GAP: &str = "  ";
const ELLIPSIS: char = '…';

/// Returns at most `height` lines, each padded to `width`. `age` is that of the last report, and
/// `error` says why the next one failed.
pub(super) fn screen(
    view: &mut View,
    age: Duration,
    error: Option<&str>,
    (width, height): (usize, usize),
) -> Vec<(Attribute, String)> {
    let mut lines = vec![status(view, age, error)];
    // The members get up to half of the other lines, with an empty one below them.
    let spare = height.saturating_sub(FIXED_LINES) / 2;
    if spare >= 3 && !view.cluster.members.is_empty() {
        lines.extend(members(&view.cluster, width).into_iter().take(spare - 1));
        lines.push((Reset, String::new()));
    }
    let grid = view.grid();
    let page = (height + 1).saturating_sub(FIXED_LINES + lines.len());
    view.scroll(grid.rows.len(), page);
    lines.push((Reset, title(view, grid.rows.len(), width)));
    let (headings, mut rows) = fit(&grid, view.order, width);
    if let Some((style, _)) = rows.get_mut(view.selected) {
        *style = Reverse;
    } else if view.opened.is_some() {
        rows.push((Reset, "None is among the heaviest requests.".into()));
    }
    lines.push(headings);
    lines.extend(rows.into_iter().skip(view.first));
    lines.resize(height.saturating_sub(1), (Reset, String::new()));
    lines.push((Bold, hints(view)));
    lines.truncate(height);
    for (_, text) in &mut lines {
        *text = cut(&escape(text), width);
        *text += &" ".repeat(width - width_of(text));
    }
    lines
}

fn status(view: &View, age: Duration, error: Option<&str>) -> (Attribute, String) {
    if error.is_some() || age >= OUTDATED_AFTER {
        let cause = error.unwrap_or("no response").replace('\n', " ");
        let seconds = age.as_secs();
        return (
            Reverse,
            format!("No report for {seconds} s, retrying: {cause}"),
        );
    }
    let (members, summary) = (
        &view.cluster.members,
        tables::summary(&view.cluster, view.ago),
    );
    match members.iter().filter(|it| it.error.is_some()).count() {
        _ if members.is_empty() => (Reset, "Connecting".into()),
        0 => (Reset, summary),
        unknown => (
            Reverse,
            format!("{} unknown. {summary}", counted(unknown, "member")),
        ),
    }
}

fn members(cluster: &Cluster, width: usize) -> Vec<(Attribute, String)> {
    let mut grid = Grid::of_members(cluster.members.iter().filter(|it| it.error.is_none()));
    grid.headings.rotate_left(1);
    grid.rows.iter_mut().for_each(|cells| cells.rotate_left(1));
    let (headings, known) = fit(&grid, "", width);
    let unknown = cluster.members.iter().filter_map(|it| {
        Some((
            Reset,
            format!("{} is unknown: {}", it.name, it.error.as_ref()?),
        ))
    });
    [headings].into_iter().chain(known).chain(unknown).collect()
}

fn title(view: &View, rows: usize, width: usize) -> String {
    let mut place = format!("{}/{rows}", rows.min(view.selected + 1));
    if view.table != Table::Rule {
        place += &format!(" by {}", view.order);
    }
    if let Some(opened) = &view.opened {
        return format!("Requests {place}: {}", tables::name(opened));
    }
    let tab = |table: Table| {
        let (open, close) = if table == view.table {
            ('[', ']')
        } else {
            (' ', ' ')
        };
        format!("{open}{} {}{close}", table as usize + 1, table.title())
    };
    let tabs = format!("{} {place}", Table::ALL.map(tab).concat());
    if tabs.len() <= width {
        tabs
    } else {
        format!("{} {place}", view.table.title())
    }
}

fn hints(view: &View) -> String {
    let more = match view.table {
        _ if view.opened.is_some() => "left/right sort  esc back",
        Table::Client | Table::Prefix | Table::Method => "left/right sort  enter requests",
        Table::Request => "left/right sort",
        Table::Rule => "",
    };
    format!("q quit  tab table  up/down select  {more}")
}

/// Lays out the headings and rows of a grid whose last column has the names. Those get up to two
/// thirds of the width before other columns are left out. The column `order` is kept longest.
fn fit(grid: &Grid, order: &str, width: usize) -> ((Attribute, String), Vec<(Attribute, String)>) {
    let headings = Vec::from_iter(grid.headings.iter().map(|&it| it.to_owned()));
    let widest = |column: usize| {
        let rows = grid.rows.iter().chain([&headings]);
        rows.map(|it| width_of(&it[column])).max().unwrap_or(0)
    };
    let names = headings.len() - 1;
    let mut columns = Vec::from_iter((0..names).map(|column| (column, widest(column))));
    let total =
        |columns: &[(usize, usize)]| columns.iter().map(|it| it.1 + GAP.len()).sum::<usize>();
    let rank = |column: usize| {
        let mut kept = [order].into_iter().chain(PRIORITIES);
        (
            kept.position(|it| it == headings[column])
                .unwrap_or(usize::MAX),
            column,
        )
    };
    let available = width - widest(names).min(width * 2 / 3);
    columns.sort_by_key(|it| rank(it.0));
    while total(&columns) > available {
        columns.pop();
    }
    columns.sort_unstable();
    let line = |style, cells: &[String]| {
        let numbers = columns
            .iter()
            .map(|&(at, width)| format!("{:>width$}{GAP}", cells[at]));
        let name = shorten_key(&cells[names], width - total(&columns));
        (style, numbers.chain([name]).collect())
    };
    let rows = grid.rows.iter().map(|cells| line(Reset, cells));
    (line(Bold, &headings), rows.collect())
}

/// Shortens the key in a request's name, so that the client stays visible. The key keeps its end,
/// in which it differs from its neighbors.
fn shorten_key(name: &str, width: usize) -> String {
    let parts = name.split_once(GAP);
    let Some((method, (key, client))) = parts.and_then(|it| Some((it.0, it.1.rsplit_once(GAP)?)))
    else {
        return name.to_owned();
    };
    let available = (width + width_of(key)).saturating_sub(width_of(name));
    let reverse = |text: &str| String::from_iter(text.chars().rev());
    let key = reverse(&cut(&reverse(key), available.max(KEY_WIDTH_MIN)));
    [method, &key, client].join(GAP)
}

/// Cuts a text to `width`, and marks the cut. An address is kept whole or not at all, because a
/// part of it would read as another address.
fn cut(text: &str, width: usize) -> String {
    if width_of(text) <= width {
        return text.to_owned();
    }
    let mut used = 0;
    let overflow = text.find(|character| {
        used += character_width(character);
        used >= width
    });
    let (mut kept, rest) = text.split_at(overflow.unwrap_or(0));
    let is_in_address = |it: char| it.is_ascii_hexdigit() || matches!(it, '.' | ':');
    let start = kept.trim_end_matches(is_in_address).len();
    let end = text.len() - rest.trim_start_matches(is_in_address).len();
    if end > kept.len() && text[start..end].contains(['.', ':']) {
        kept = &text[..start];
    }
    kept.chars()
        .chain((width > 0).then_some(ELLIPSIS))
        .collect()
}

/// Escapes control, invisible and combining characters. Members do that for the names of clients
/// and keys, but not for their own names and their errors.
fn escape(text: &str) -> String {
    let escape = |character: char| match character {
        ' '..='~' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

fn width_of(text: &str) -> usize {
    text.chars().map(character_width).sum()
}

/// An upper bound: no character below U+1100 is wide. It needs no Unicode tables, on which
/// terminals disagree anyway, and shifts no column because names come last.
fn character_width(character: char) -> usize {
    if character < '\u{1100}' || character == ELLIPSIS {
        1
    } else {
        2
    }
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode::{self, Char, Down, End, Enter, Esc, Left, PageUp, Right, Tab};
    use serde_json::json;

    use super::*;
    use crate::top::tables::LOAD;

    /// 40 clients from 127.0.0.11 on. The higher the address, the more leases and the less load.
    fn cluster(hostile: &str) -> Cluster {
        let clients = Vec::from_iter((11..51).map(|n| {
            let address = format!("127.0.0.{n}");
            json!({"address": address, "load": 99 - n, "calls": 1, "leasesHeld": n})
        }));
        let request = |address, key| json!({"address": address, "method": "Put", "key": key});
        let long = format!("/a/b/{}", "日本語".repeat(20));
        let report = json!({
            "clients": clients,
            "prefixes": [{"key": "/a/b/"}, {"key": "/a/"}],
            "requests": [request("127.0.0.11", &long[..]), request("127.0.0.12", "/a/x")],
            "limits": [{"prefix": "/a/", "keys": 10, "usedKeys": 9}],
        });
        let members = json!([{"name": "m0", "report": report}, {"name": "m1", "error": hostile}]);
        Cluster::of(serde_json::from_value(members).unwrap())
    }

    fn view() -> View {
        let mut view = View::new(Table::Client, LOAD, usize::MAX, 0);
        view.on_report(cluster("\x1b[2J\n\u{9b}\u{202e}e\u{301}"));
        view
    }

    /// Presses keys in 80 by 24. Returns the screen and its selected row.
    fn press(view: &mut View, keys: &[KeyCode]) -> (String, String) {
        let mut lines = screen(view, Duration::ZERO, None, (80, 24));
        for &key in keys {
            view.on_key(key);
            lines = screen(view, Duration::ZERO, None, (80, 24));
        }
        let selected = lines[1..].iter().find(|it| it.0 == Reverse);
        let selected = selected.map(|it| it.1.trim().to_owned());
        (
            lines.into_iter().map(|it| it.1 + "\n").collect(),
            selected.unwrap_or_default(),
        )
    }

    #[test]
    fn every_table_fits_every_size_with_harmless_text_and_whole_addresses() {
        let mut view = view();
        for _ in Table::ALL {
            view.on_key(Tab);
            for size in (0..90).flat_map(|width| [0, 1, 5, 24].map(|height| (width, height))) {
                let lines = screen(&mut view, Duration::ZERO, None, size);
                assert_eq!(lines.len(), size.1);
                for (_, line) in lines {
                    let cells = line.chars().map(|it| match it {
                        ' '..='~' | '…' => 1,
                        '日' | '本' | '語' => 2,
                        _ => panic!("{it:?} in {line:?}"),
                    });
                    assert_eq!(cells.sum::<usize>(), size.0, "{line:?}");
                    for address in line.split([' ', '…']).filter(|it| it.starts_with("127")) {
                        assert_eq!(address.len(), "127.0.0.11".len(), "{line:?}");
                    }
                }
            }
        }
        assert_eq!(cut("app@2001:db8::11 (curl)", 16), "app@…");
    }

    #[test]
    fn keys_scroll_sort_switch_and_open() {
        let mut view = view();
        for (keys, selected, shown, hidden) in [
            (&[][..], "127.0.0.11", "m1 is unknown", "127.0.0.50"),
            (&[End], "127.0.0.50", "40/40 by load", "127.0.0.11"),
            (&[PageUp], "127.0.0.34", "127.0.0.49", "127.0.0.50"),
            (&[Left], "127.0.0.50", "1/40 by LEASES", "127.0.0.11"),
            (&[Right, Down, Enter], "Put  /a/x", "esc back", "/a/b/"),
            (&[Esc], "127.0.0.12", "[1 Clients]", "/a/x"),
            (&[Down, Enter], "", "None is among", "Put"),
            (&[Tab, Down, Enter], "語  127.0.0.11", "Put  …", "/a/x"),
            (&[Char('5'), Enter], "prefix /a/", "90%", "Put"),
        ] {
            let (screen, row) = press(&mut view, keys);
            assert!(row.ends_with(selected), "{keys:?}: {row}");
            assert!(
                screen.contains(shown) && !screen.contains(hidden),
                "{keys:?}:\n{screen}"
            );
        }
    }

    #[test]
    fn the_selection_follows_its_row_and_an_outdated_report_is_marked() {
        let (mut view, mut next) = (view(), cluster(""));
        press(&mut view, &[Down]);
        next.clients[1].load = 0.0;
        view.on_report(next);
        let (text, row) = press(&mut view, &[]);
        assert!(
            row.ends_with("127.0.0.12") && text.contains("40/40"),
            "{text}"
        );
        let lines = screen(&mut view, OUTDATED_AFTER, None, (20, 5));
        assert_eq!(lines[0].1, "No report for 7 s, …");
        assert_eq!(lines[3].1.trim(), "1.0  127.0.0.12");
    }
}
