//! Counts the runs that reach each coverage [`Mark`].

use std::fmt;

use crate::marks::{Mark, Reach, Reached, TABLE};

const COUNT: usize = TABLE.len();

/// For each mark, the number of runs that reached it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marks([u64; COUNT]);

impl Default for Marks {
    fn default() -> Self {
        Self([0; COUNT])
    }
}

impl Marks {
    /// Records `mark` as reached.
    pub(crate) const fn add(&mut self, mark: Mark) {
        self.add_if(true, mark);
    }

    /// Records `mark` as reached if `is_reached`.
    pub(crate) const fn add_if(&mut self, is_reached: bool, mark: Mark) {
        self.0[mark as usize] |= is_reached as u64;
    }

    pub(crate) fn add_reached(&mut self, reached: &Reached) {
        for mark in reached.iter() {
            self.add(mark);
        }
    }

    fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TABLE.iter().map(|entry| entry.name).zip(self.0)
    }

    /// The number of runs that reached `mark`.
    #[must_use]
    pub(crate) const fn of(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }

    /// Whether `mark` was reached.
    #[must_use]
    pub(crate) const fn contains(&self, mark: Mark) -> bool {
        self.of(mark) > 0
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (count, other_count) in self.0.iter_mut().zip(&other.0) {
            *count += other_count;
        }
    }

    /// The number of marks that at least one run reached.
    #[must_use]
    pub(crate) fn reached(&self) -> usize {
        self.0.iter().filter(|&&runs| runs > 0).count()
    }

    /// The names of the unreached marks of this `reach`.
    #[must_use]
    pub fn missing(&self, reach: Reach) -> Vec<&'static str> {
        TABLE
            .iter()
            .filter(|entry| !self.contains(entry.mark))
            .filter(|entry| entry.reach == reach)
            .map(|entry| entry.name)
            .collect()
    }
}

impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "marks reached: {} of {COUNT}", self.reached())?;
        let mut separator = ":";
        for (name, runs) in self.counts().filter(|&(_, runs)| runs > 0) {
            write!(f, "{separator} {name}={runs}")?;
            separator = "";
        }
        let missing = self.missing(Reach::Due);
        if !missing.is_empty() {
            write!(f, "\n  not reached: {}", missing.join(" "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_mark_has_a_unique_index_and_name() {
        let names: BTreeSet<_> = TABLE.iter().map(|entry| entry.name).collect();
        assert_eq!(names.len(), TABLE.len());
        for (position, entry) in TABLE.iter().enumerate() {
            assert_eq!(entry.mark as usize, position);
            assert_eq!(entry.name.parse(), Ok(entry.mark));
            let is_kebab = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            assert!(entry.name.chars().all(is_kebab), "{}", entry.name);
            assert!(!entry.what.is_empty());
        }
    }

    #[test]
    fn missing_marks_are_named() {
        let mut marks = Marks::default();
        for entry in TABLE.iter().filter(|entry| entry.mark != Mark::VoteLost) {
            marks.add_if(entry.reach == Reach::Due, entry.mark);
        }
        assert_eq!(marks.missing(Reach::Due), ["vote-lost"]);
        assert!(marks.to_string().contains("not reached: vote-lost"));
        let mut other = Marks::default();
        other.add(Mark::VoteLost);
        marks.merge(&other);
        assert!(marks.contains(Mark::VoteLost));
        assert_eq!(marks.missing(Reach::Due), [] as [&str; 0]);
        assert!(!marks.contains(Mark::NoCore));
    }
}
