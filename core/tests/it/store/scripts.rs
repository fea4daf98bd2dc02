//! Runs the store's scenarios in `testdata/store`. Each write is one log entry, and `sleep`
//! advances the store's clock before the next one.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;

use quorate_core::store::{
    Append, ClientRequest, Command, Compare, Content, Delete, Filter, HistoryLost, Operation, Path,
    Put, Scope, Settings, SliceEvents, SliceId, Store, Tree, Value, WatchOutput, Watches, When,
};
use quorate_core::{ClusterTime, Duration, Index, LogId, V2Index, WatchId};

use crate::fixtures::{self, id};
use crate::golden::{assert_script, testdata};

#[test]
fn scripts_produce_their_expected_output() {
    let files: Vec<_> = fs::read_dir(testdata("store")).unwrap().collect();
    assert!(!files.is_empty(), "testdata/store must contain scripts");
    for file in files {
        let mut runner = ScriptRunner::new();
        assert_script(&file.unwrap().path(), |command| runner.run_command(command));
    }
}

struct ScriptRunner {
    store: Store,
    watches: Watches,
    clock: ClusterTime,
    disk: BTreeMap<SliceId, SliceEvents>,
}

/// A line of a script: a verb, its operands, and `name=value` options after them.
struct Line<'a> {
    verb: &'a str,
    operands: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Self {
        let mut words = line.split(' ').filter(|word| !word.is_empty());
        let verb = words.next().expect("a line has a verb");
        let (mut operands, mut options) = (Vec::new(), BTreeMap::new());
        for word in words {
            match word.split_once('=') {
                Some((name, value)) if !name.starts_with('/') => {
                    options.insert(name, value);
                }
                _ => operands.push(word),
            }
        }
        Self {
            verb,
            operands,
            options,
        }
    }

    fn has(&self, word: &str) -> bool {
        self.operands.contains(&word)
    }

    fn number(&self, option: &str) -> Option<u64> {
        let text = self.options.get(option)?;
        Some(text.parse().expect("the value is a number"))
    }

    /// The first operand's path. `/path` and `/path=value` name a key, and `/path/` a directory.
    fn path(&self) -> Path {
        let name = self.operands[0].split('=').next().unwrap();
        path(name)
    }

    fn content(&self) -> Content {
        let operand = self.operands[0];
        match operand.split_once('=') {
            Some((_, value)) => Content::Value(Value::from(value)),
            None if operand.ends_with('/') => Content::Directory,
            None => Content::Value(Value::from("")),
        }
    }

    fn ttl(&self) -> Option<Duration> {
        self.options.get("ttl").map(|text| duration(text))
    }

    fn compare(&self) -> Compare {
        Compare {
            value: self.options.get("value").map(|&text| Value::from(text)),
            modified: self.number("index").map(V2Index),
        }
    }

    /// `id=text`, `id=text since=index` for a forwarded write, or `id=client:sequence:acked`.
    fn client(&self) -> Option<ClientRequest> {
        let text = self.options.get("id")?;
        if let Some(since) = self.number("since") {
            let (id, since) = (Value::from(*text), Index(since));
            return Some(ClientRequest::Passed { id, since });
        }
        let numbers: Vec<_> = text.split(':').map(str::parse).collect();
        Some(match numbers[..] {
            [Ok(client), Ok(sequence), Ok(acked)] => ClientRequest::Numbered {
                client,
                sequence,
                acked,
            },
            _ => ClientRequest::Opaque(Value::from(*text)),
        })
    }

    fn operation(&self) -> Operation {
        let put = |when| {
            Operation::Put(Put {
                path: self.path(),
                content: if self.has("refresh") {
                    Content::Kept
                } else {
                    self.content()
                },
                when,
                ttl: self.ttl(),
            })
        };
        let delete = |scope| {
            let path = self.path();
            Operation::Delete(Delete { path, scope })
        };
        match self.verb {
            "set" => put(When::Always),
            "create" => put(When::Missing),
            "update" => put(When::Exists),
            "swap" => put(When::Matches(self.compare())),
            "post" => Operation::Append(Append {
                directory: self.path(),
                value: match self.content() {
                    Content::Value(value) => Some(value),
                    Content::Directory | Content::Kept => None,
                },
                ttl: self.ttl(),
            }),
            "delete"
                if self.options.contains_key("value") || self.options.contains_key("index") =>
            {
                delete(Scope::Matches(self.compare()))
            }
            "delete" if self.has("tree") => delete(Scope::Tree),
            "delete" if self.has("dir") => delete(Scope::EmptyDirectory),
            "delete" => delete(Scope::Key),
            "settings" => Operation::Configure(self.settings()),
            other => panic!("unknown command: {other}"),
        }
    }

    fn settings(&self) -> Settings {
        let default = Settings::default();
        let age = |name, default| {
            self.options
                .get(name)
                .map_or(default, |text| duration(text))
        };
        Settings {
            history_age: age("age", default.history_age),
            history_bytes: self.number("bytes").unwrap_or(default.history_bytes),
            history_events: self.number("events").unwrap_or(default.history_events),
            slice_bytes: self.number("slice").unwrap_or(default.slice_bytes),
            request_age: age("request-age", default.request_age),
            requests_max: self.number("requests").unwrap_or(default.requests_max),
            ..default
        }
    }
}

impl ScriptRunner {
    fn new() -> Self {
        let store = Store::new();
        let (watches_max, scan_max, cold_slices_max) = (3, 2, 4);
        Self {
            watches: Watches::new(watches_max, scan_max, cold_slices_max, &store),
            store,
            clock: ClusterTime::ZERO,
            disk: BTreeMap::new(),
        }
    }

    /// Runs one command, and returns its result followed by the outputs of the watches.
    fn run_command(&mut self, text: &str) -> String {
        let line = Line::parse(text);
        let mut out = String::new();
        match line.verb {
            "sleep" => self.clock = self.clock + duration(line.operands[0]),
            "get" => match self.store.get(&line.path(), line.has("recursive")) {
                Ok(tree) => write_tree(&mut out, &tree, 0),
                Err(error) => writeln!(out, "{error} ({})", error.revision).unwrap(),
            },
            "expire" => {
                let limit = line.number("limit").unwrap_or(100);
                let limit = u32::try_from(limit).expect("a small limit");
                let id = self.next_id();
                let before = self.store.revision();
                let count = self.store.expire(id, self.clock, limit, self.clock);
                writeln!(out, "{before} + {count}").unwrap();
            }
            "watch" => {
                let filter = Filter {
                    path: path(line.operands[1]),
                    recursive: line.has("recursive"),
                };
                let since = line.number("from").map(V2Index);
                let credit = credit(line.number("credit").unwrap_or(100));
                let watch = watch_id(line.operands[0]);
                self.watches.open(&self.store, watch, filter, since, credit);
            }
            "credit" => {
                let events = credit(line.operands[1].parse().expect("the value is a number"));
                self.watches
                    .credit(&self.store, watch_id(line.operands[0]), events);
            }
            "progress" => self
                .watches
                .progress(&self.store, watch_id(line.operands[0])),
            "unwatch" => self.watches.unwatch(watch_id(line.operands[0])),
            "checkpoint" => self.checkpoint(&mut out),
            "delete-slices" => self.disk.clear(),
            "history" => {
                let (store, bytes) = (&self.store, self.store.history_bytes());
                let oldest = store.oldest();
                let amount = if bytes > 0 { "some" } else { "no" };
                let slices: Vec<_> = store
                    .slices()
                    .map(|info| format!("{}..={}", info.id.index(), info.last_index))
                    .collect();
                let slices = slices.join(" ");
                writeln!(out, "from {oldest}, closed [{slices}], {amount} bytes").unwrap();
            }
            _ => {
                let command = Command {
                    client: line.client(),
                    admitted: None,
                    operation: line.operation(),
                };
                let id = self.next_id();
                match self.store.apply(id, self.clock, &command) {
                    Ok(applied) => {
                        let suffix = if applied.replay { " (retry)" } else { "" };
                        match applied.event {
                            Some(event) => writeln!(out, "{event}{suffix}").unwrap(),
                            None => writeln!(out, "done{suffix}").unwrap(),
                        }
                    }
                    Err(error) => writeln!(out, "{error} ({})", error.revision).unwrap(),
                }
            }
        }
        self.poll_watches(&mut out);
        out
    }

    fn next_id(&self) -> LogId {
        id(self.store.applied().index.0 + 1, 1)
    }

    /// Writes a checkpoint and drops the closed slices from memory.
    fn checkpoint(&mut self, out: &mut String) {
        let changes = self.store.take_changes();
        for slice in &changes.closed {
            self.disk.insert(slice.info.id, slice.events.clone());
        }
        self.store.checkpointed(changes.applied, 0);
        writeln!(out, "{} closed slices written", changes.closed.len()).unwrap();
    }

    fn poll_watches(&mut self, out: &mut String) {
        loop {
            match self.watches.poll(&self.store) {
                None if self.watches.has_work() => {}
                None => break,
                Some(WatchOutput::Watching { watch }) => writeln!(out, "{watch} begins").unwrap(),
                Some(WatchOutput::Notify { watches, event }) => {
                    let names: Vec<_> = watches.iter().map(ToString::to_string).collect();
                    writeln!(out, "{} <- {event}", names.join(" ")).unwrap();
                }
                Some(WatchOutput::Progress { watch, next }) => {
                    writeln!(out, "{watch} has all events below {next}").unwrap();
                }
                Some(WatchOutput::End {
                    watch,
                    reason,
                    resume,
                }) => writeln!(out, "{watch} ends: {reason:?}, resume at {resume}").unwrap(),
                Some(WatchOutput::ReadHistory { slice }) => {
                    writeln!(out, "read slice {slice}").unwrap();
                    let events = self.disk.get(&slice).cloned().ok_or(HistoryLost);
                    self.watches.history_read(&self.store, slice, events);
                }
            }
        }
    }
}

fn write_tree(out: &mut String, tree: &Tree, depth: usize) {
    let indent = "  ".repeat(depth);
    writeln!(out, "{indent}{} {}", tree.path, tree.node).unwrap();
    for child in &tree.children {
        write_tree(out, child, depth + 1);
    }
}

fn path(text: &str) -> Path {
    let text = if text == "/" {
        text
    } else {
        text.trim_end_matches('/')
    };
    fixtures::path(text)
}

fn watch_id(text: &str) -> WatchId {
    let number = text
        .strip_prefix('h')
        .expect("watches are named h1, h2 and so on");
    WatchId(number.parse().expect("the value is a number"))
}

fn credit(number: u64) -> u32 {
    u32::try_from(number).expect("a small credit")
}

fn duration(text: &str) -> Duration {
    let seconds = text.strip_suffix('s').expect("a duration such as 5s");
    Duration::from_secs(seconds.parse().expect("a number of seconds"))
}
