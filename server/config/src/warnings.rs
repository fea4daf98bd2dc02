//! The warnings about a configuration that is accepted.

/// All are logged at startup. `quoratectl doctor` also reports the [doubts](super::doubts).
#[derive(Debug, Default)]
pub(super) struct Warnings {
    pub all: Vec<String>,
    pub doubts: Vec<String>,
}

impl Warnings {
    pub(super) fn push(&mut self, text: String) {
        self.all.push(text);
    }

    pub(super) fn doubt(&mut self, text: String) {
        self.doubts.push(text.clone());
        self.all.push(text);
    }
}
