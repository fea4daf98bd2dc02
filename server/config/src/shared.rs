//! The settings that `quoratectl doctor` compares between members.

use std::collections::{BTreeMap, BTreeSet};

use super::flags::Flags;
use super::settings::serves_v2;
use super::table::{self, Flag, State};
use super::values;

/// Their values by flag, without paths and secrets. Equal values have equal texts.
pub(super) fn settings(flags: &Flags) -> BTreeMap<String, String> {
    let in_effect = table::all().filter(|it| matches!(it.state, State::Supported | State::Own));
    let shared = in_effect.filter(|it| !table::is_per_member(it) && !it.is_secret());
    shared
        .map(|it| (it.name.to_owned(), public_value(flags, it)))
        .collect()
}

fn public_value(flags: &Flags, flag: &Flag) -> String {
    let text = flags.text(flag.name);
    match flag.name {
        "enable-v2" => serves_v2(flags).to_string(),
        // It names its key files. The keys are compared by their fingerprints.
        "auth-token" => sorted(values::items(text).filter(|it| !it.contains("-key="))),
        name if flag.is_path() && flags.is_given(name) => "set".to_owned(),
        _ if text.is_empty() => "not set".to_owned(),
        _ => canonical(flag, text),
    }
}

/// The same text for all spellings of a value.
pub(super) fn canonical(flag: &Flag, text: &str) -> String {
    let parsed = match flag.takes {
        "" => values::boolean(text).map(|it| it.to_string()),
        "BYTES" => values::bytes(text).map(|it| it.to_string()),
        "MS" => values::millis(text).map(|it| format!("{it:?}")),
        "TIME" => values::duration(text).map(|it| format!("{it:?}")),
        _ => values::count(text).map(|it| it.to_string()),
    };
    parsed.unwrap_or_else(|_| sorted(values::items(text)))
}

fn sorted<'a>(items: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(BTreeSet::from_iter(items)).join(",")
}
