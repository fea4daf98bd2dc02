//! Reads a member's `quorate.yaml` with the server's parser, and edits it. An edit changes the
//! lines of one key, because writing the parsed document would lose the operator's comments.

use std::collections::BTreeMap;

use url::Url;

pub(super) struct Yaml {
    pub(super) text: String,
    /// The values by the flag's name, also if the key is in a section.
    settings: BTreeMap<&'static str, String>,
}

impl Yaml {
    pub(super) fn parse(text: String) -> Result<Self, String> {
        let settings = quorate_config::yaml_settings(&text).map_err(|error| error.to_string())?;
        Ok(Self { text, settings })
    }

    pub(super) fn get(&self, flag: &str) -> Option<&str> {
        self.settings.get(flag).map(String::as_str)
    }

    pub(super) fn uses_discovery(&self) -> bool {
        let mut methods = ["discovery", "discovery-srv", "discovery-endpoints"].into_iter();
        methods.any(|it| self.get(it).is_some())
    }

    /// The items of a sequence, or of a text with commas.
    pub(super) fn list(&self, flag: &str) -> Vec<&str> {
        let items = self.get(flag).unwrap_or_default().split(',');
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
    pub(super) fn set(&mut self, key: &'static str, value: &str) -> Result<(), String> {
        if self.get(key) == Some(value) {
            return Ok(());
        }
        let mut lines = Vec::from_iter(self.text.lines());
        let found = lines.iter().rposition(|line| {
            let name = line.split_once(':').unwrap_or_default().0.trim_end();
            name.trim_matches(['"', '\'']).eq_ignore_ascii_case(key)
        });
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
        let mut expected = self.settings.clone();
        expected.insert(key, value.to_owned());
        let edited = Self::parse(lines.join(self.line_end()) + self.line_end()).ok();
        let edited = edited.filter(|it| it.settings == expected);
        *self = edited.ok_or_else(|| format!("cannot edit this layout; set `{key}: {value}`"))?;
        Ok(())
    }

    /// Adds or removes a line that is a comment.
    pub(super) fn set_comment(&mut self, comment: &str, is_wanted: bool) {
        let line = format!("{comment}{}", self.line_end());
        if !is_wanted {
            self.text = self.text.replace(&line, "");
        } else if !self.text.contains(comment) {
            self.text.insert_str(0, &line);
        }
    }

    fn line_end(&self) -> &'static str {
        if self.text.contains("\r\n") {
            "\r\n"
        } else {
            "\n"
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
                "# a\nname: old # b\n\ncors: x\n",
                Some("# a\nname: new # b\n\ncors: x\n"),
            ),
            (
                "name:\n- x\n- y\nsocket-options:\n  reuse-port: true\n",
                Some("name: new\nsocket-options:\n  reuse-port: true\n"),
            ),
            ("name: >-\n  x,\n  y\ncors: x", Some("name: new\ncors: x\n")),
            (
                "\"NAME\" : x\r\ncors: x\r\n",
                Some("name: new\r\ncors: x\r\n"),
            ),
            ("cors: x", Some("cors: x\nname: new\n")),
            ("name: &anchor x\ncors: *anchor\n", None),
            ("{name: x}", None),
        ] {
            let mut yaml = Yaml::parse(before.to_owned()).expect(before);
            assert_eq!(yaml.set("name", "new").is_ok(), after.is_some(), "{before}");
            assert_eq!(yaml.text, after.unwrap_or(before));
        }
    }
}
