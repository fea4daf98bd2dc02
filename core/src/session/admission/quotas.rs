//! Decides whether a write fits the quotas of its prefixes.
//!
//! A quota bounds the bytes and keys below a prefix. A write's *growth* is what it adds to them.
//!
//! A member checks a write against its own store before it proposes it, and reserves the growth
//! until it has applied the write. It cannot see the other members' reservations, so a prefix can
//! exceed its quota by the writes that are in flight at once.
//!
//! Which branch of a transaction runs is known only when it is applied. If the member checked
//! only the branch that it expects, a client could change the compared key meanwhile, and so run
//! the other branch unchecked. Both are therefore checked, and a branch that does not fit is
//! replaced by a *fence*: a read of a future revision, which fails the whole transaction if, and
//! only if, that branch is chosen.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use super::rates::touches;
use crate::protocol::v3::{Error, KeyRange, Op, Range, Request};
use crate::protocol::{Command, Value};
use crate::store::{Rule, Store, Usage};

/// The growth that one member's writes in flight have reserved, by prefix.
#[derive(Debug, Default)]
pub struct Quotas(BTreeMap<Value, Usage>);

/// The growth of one write. It must be released once the write is applied or has failed.
#[derive(Debug, Default)]
#[must_use]
pub struct Reservation {
    growth: Vec<(Value, Usage)>,
    /// The first rule for which a branch was fenced.
    fence: Option<Rule>,
}

/// The state of one quota while a write is checked against it.
#[derive(Clone)]
struct Tally<'a> {
    rule: &'a Rule,
    prefix: &'a Value,
    /// The prefix's stored data, plus the reservations of other writes.
    used: Usage,
    growth: Usage,
}

impl Quotas {
    /// Whether a v3 request puts a key that has a quota. Any other needs no reservation.
    #[must_use]
    pub fn apply_to_call(rules: &[Rule], request: &Request) -> bool {
        quotas(rules).any(|(_, prefix)| puts_below(request, prefix))
    }

    /// Whether a v2 command writes a key that has a quota. Any other needs no reservation.
    #[must_use]
    pub fn apply_to_command(rules: &[Rule], command: &Command) -> bool {
        let written = command.operation.written();
        written.is_some_and(|(key, _)| quotas(rules).any(|(_, prefix)| key.starts_with(prefix)))
    }

    /// Reserves the growth of a v3 request, and fences the branches that do not fit.
    ///
    /// # Errors
    /// The rule that the request would exceed, whichever branches run.
    pub fn reserve_call(
        &mut self,
        store: &Store,
        request: &mut Request,
    ) -> Result<Reservation, Rule> {
        let mut tallies = self.tallies(store, |prefix| puts_below(request, prefix));
        let mut fence = None;
        if let Request::Kv(op) = request {
            fit(store, core::slice::from_mut(op), &mut tallies, &mut fence)?;
        } else if let Request::Import { kvs, .. } = request {
            for kv in kvs {
                add(store, &mut tallies, &kv.key, Some(kv.value.len()))?;
            }
        }
        Ok(self.reserve(tallies, fence))
    }

    /// Reserves the growth of a v2 write. Its conditions are not evaluated.
    ///
    /// # Errors
    /// The rule that it would exceed.
    pub fn reserve_command(
        &mut self,
        store: &Store,
        command: &Command,
    ) -> Result<Reservation, Rule> {
        let written = command.operation.written();
        // A command that adds nothing needs no reservation. That includes the retry of a write that
        // was already applied, which must not be refused.
        let Some((key, length)) = written.filter(|_| store.growth(command).live > 0) else {
            return Ok(Reservation::default());
        };
        let mut tallies = self.tallies(store, |prefix| key.starts_with(prefix));
        add(store, &mut tallies, &key, length)?;
        Ok(self.reserve(tallies, None))
    }

    /// Ends a reservation.
    pub fn release(&mut self, reservation: Reservation) {
        for (prefix, growth) in reservation.growth {
            let rest = self.0.remove(&prefix).unwrap_or_default() - growth;
            if rest != Usage::default() {
                self.0.insert(prefix, rest);
            }
        }
    }

    /// Whether nothing is reserved.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    fn tallies<'a>(&self, store: &'a Store, is_written: impl Fn(&[u8]) -> bool) -> Vec<Tally<'a>> {
        let written = quotas(store.auth().rules()).filter(|(_, prefix)| is_written(prefix));
        let tally = |(rule, prefix): (&'a Rule, &'a Value)| Tally {
            rule,
            prefix,
            used: store.usage(prefix) + self.0.get(prefix).copied().unwrap_or_default(),
            growth: Usage::default(),
        };
        written.map(tally).collect()
    }

    fn reserve(&mut self, tallies: Vec<Tally<'_>>, fence: Option<Rule>) -> Reservation {
        let grown = tallies.iter().filter(|it| it.growth != Usage::default());
        let growth = Vec::from_iter(grown.map(|it| (it.prefix.clone(), it.growth)));
        for (prefix, more) in &growth {
            let reserved = self.0.entry(prefix.clone()).or_default();
            *reserved = *reserved + *more;
        }
        Reservation { growth, fence }
    }
}

impl Reservation {
    /// Whether a branch of the request was fenced.
    #[must_use]
    pub const fn has_fence(&self) -> bool {
        self.fence.is_some()
    }

    /// The rule that has refused the request, if this error comes from its fence.
    #[must_use]
    pub fn refusal(&self, error: &Error) -> Option<&Rule> {
        (self.fence.as_ref()).filter(|_| *error == Error::FutureRevision)
    }
}

fn quotas(rules: &[Rule]) -> impl Iterator<Item = (&Rule, &Value)> {
    let rules = rules.iter().filter(|rule| rule.allowance.has_quota());
    rules.filter_map(|rule| Some((rule, rule.prefix()?)))
}

fn puts_below(request: &Request, prefix: &[u8]) -> bool {
    touches(request, prefix, |_| false)
}

/// Adds the greatest possible growth of `ops` to `tallies`, and fences the nested branches that do
/// not fit. Deletes free nothing here, because several transactions in flight could each count on
/// deleting the same key.
fn fit(
    store: &Store,
    ops: &mut [Op],
    tallies: &mut [Tally<'_>],
    fence: &mut Option<Rule>,
) -> Result<(), Rule> {
    for op in &*ops {
        if let Op::Put(put) = op
            && !put.ignore_value
        {
            add(store, tallies, &put.key, Some(put.value.len()))?;
        }
    }
    for op in ops {
        let Op::Txn(txn) = op else { continue };
        let before = tallies.to_vec();
        for branch in [&mut txn.success, &mut txn.failure] {
            let mut after = before.clone();
            if let Err(rule) = fit(store, branch, &mut after, fence) {
                // The fence. No store reaches this revision, so the read always fails.
                *branch = vec![Op::Range(Range {
                    revision: i64::MAX,
                    ..KeyRange::new(rule.name(), b"").into()
                })];
                fence.get_or_insert(rule);
                continue;
            }
            // Only one branch runs, so the larger growth counts.
            for (tally, branch) in tallies.iter_mut().zip(after) {
                tally.growth.bytes = tally.growth.bytes.max(branch.growth.bytes);
                tally.growth.keys = tally.growth.keys.max(branch.growth.keys);
            }
        }
    }
    Ok(())
}

/// Adds the growth from writing a key with a value of `length` bytes, or a directory if that is
/// `None`. Fails with the first rule whose quota this exceeds.
fn add(
    store: &Store,
    tallies: &mut [Tally<'_>],
    key: &Value,
    length: Option<usize>,
) -> Result<(), Rule> {
    for tally in tallies.iter_mut().filter(|it| key.starts_with(it.prefix)) {
        let more = store.growth_below(tally.prefix, key, length);
        tally.growth = tally.growth + more;
        let (total, allowance) = (tally.used + tally.growth, tally.rule.allowance);
        if more.bytes > 0 && allowance.bytes.is_some_and(|quota| total.bytes > quota)
            || more.keys > 0 && allowance.keys.is_some_and(|quota| total.keys > quota)
        {
            return Err(tally.rule.clone());
        }
    }
    Ok(())
}
