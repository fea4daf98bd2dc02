//! The settings that `quoratectl doctor` compares between members.

use std::collections::{BTreeMap, BTreeSet};

use super::flags::Flags;
use super::table::{self, Flag, State};
use super::values;

/// Their values by flag, without paths and secrets. Equal values have equal texts.
pub(super) fn settings(flags: &Flags) -> BTreeMap<String, String> {
    let in_effect = table::all().filter(|it| matches!(it.state, State::Supported | State::Own));
    let shared = in_effect.filter(|it| !table::is_per_member(it) && !it.is_secret());
    shared
        .map(|it| (it.name.to_owned(), canonical(flags, it)))
        .collect()
}

fn canonical(flags: &Flags, flag: &Flag) -> String {
    let text = flags.text(flag.name);
    let number = match flag.takes {
        _ if flag.is_switch() => return flags.is_on(flag.name).to_string(),
        _ if flag.is_path() && flags.is_given(flag.name) => return "set".to_owned(),
        _ if text.is_empty() => return "not set".to_owned(),
        "BYTES" => values::bytes(text).map(|it| it.to_string()),
        "MS" => values::millis(text).map(|it| format!("{it:?}")),
        "TIME" => values::duration(text).map(|it| format!("{it:?}")),
        _ => values::count(text).map(|it| it.to_string()),
    };
    number.unwrap_or_else(|_| {
        // `--auth-token` names its key files. The keys are compared by their fingerprints.
        let items = BTreeSet::from_iter(values::items(text).filter(|it| !it.contains("-key=")));
        Vec::from_iter(items).join(",")
    })
}
