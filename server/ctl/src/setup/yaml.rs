//! Reads and edits a member's `quorate.yaml`. An edit changes the lines of one key, because writing
//! the parsed document would lose the operator's comments and layout.

use serde_json::{Map, Value};
use url::Url;

pub(super) struct Yaml {
    pub(super) text: String,
    keys: Map<String, Value>,
}

impl Yaml {
    pub(super) fn parse(text: String) -> Result<Self, String> {
        let keys = serde_norway::from_str(&text).map_err(|error| error.to_string())?;
        Ok(Self { text, keys })
    }

    pub(super) fn get(&self, key: &str) -> &Value {
        self.keys.get(key).unwrap_or(&Value::Null)
    }

    /// The items of a sequence, or of a text with commas.
    pub(super) fn list(&self, key: &str) -> Vec<&str> {
        let value = self.get(key);
        let values = value
            .as_array()
            .map_or(std::slice::from_ref(value), |it| it);
        let items = values
            .iter()
            .filter_map(Value::as_str)
            .flat_map(|it| it.split(','));
        items.map(str::trim).filter(|it| !it.is_empty()).collect()
    }

    /// The URLs of a key, without those of Unix sockets.
    pub(super) fn urls(&self, key: &str) -> Result<Vec<Url>, String> {
        let parse = |text: &str| {
            let url = Url::parse(text).ok().filter(Url::has_host);
            url.ok_or_else(|| format!("{key}: {text:?} is not a URL like https://HOST:PORT"))
        };
        let urls = self.list(key).into_iter();
        urls.filter(|it| !it.starts_with("unix"))
            .map(parse)
            .collect()
    }

    /// Sets a top-level key. Of several equal keys, the server uses the last.
    pub(super) fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        if self.get(key) == value {
            return Ok(());
        }
        let mut lines = Vec::from_iter(self.text.lines());
        let found = lines
            .iter()
            .rposition(|it| it.starts_with(&format!("{key}:")));
        let range = found.map_or(lines.len()..lines.len(), |start| {
            let rest = lines[start + 1..].iter();
            start
                ..start
                    + 1
                    + rest
                        .take_while(|it| it.starts_with([' ', '-', ']']))
                        .count()
        });
        let comment = found.and_then(|it| Some(&lines[it][lines[it].find(" #")?..]));
        let line = format!("{key}: {value}{}", comment.unwrap_or_default());
        lines.splice(range, [&*line]);
        let mut expected = self.keys.clone();
        expected.insert(key.to_owned(), value.into());
        let edited = Self::parse(lines.join("\n") + "\n").ok();
        let edited = edited.filter(|it| it.keys == expected);
        *self = edited.ok_or_else(|| format!("cannot edit this layout; set `{key}: {value}`"))?;
        Ok(())
    }

    /// Adds or removes a line that is a comment.
    pub(super) fn set_comment(&mut self, comment: &str, is_wanted: bool) {
        let line = format!("{comment}\n");
        if !is_wanted {
            self.text = self.text.replace(&line, "");
        } else if !self.text.contains(comment) {
            self.text.insert_str(0, &line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_all_other_text_or_fails() {
        for (before, after) in [
            (
                "# a\nk: old # b\n\nz: 1\n",
                Some("# a\nk: new # b\n\nz: 1\n"),
            ),
            ("k:\n- x\n- y\nz:\n  k: 1\n", Some("k: new\nz:\n  k: 1\n")),
            ("k: >-\n  x,\n  y\nk-2: 1", Some("k: new\nk-2: 1\n")),
            ("k: x\nk: y\n", Some("k: x\nk: new\n")),
            ("z: 1", Some("z: 1\nk: new\n")),
            ("k: &anchor x\nz: *anchor\n", None),
            ("{k: x}", None),
        ] {
            let mut yaml = Yaml::parse(before.to_owned()).expect(before);
            assert_eq!(yaml.set("k", "new").is_ok(), after.is_some(), "{before}");
            assert_eq!(yaml.text, after.unwrap_or(before));
        }
    }
}
