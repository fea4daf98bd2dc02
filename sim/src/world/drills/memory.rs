//! Checks that the clients' memory budget leaks nothing (B11). After clients have released all
//! their memory, the budget must treat the next clients exactly as a new budget does.

use quorate_core::session::{Class, Holder, MemoryBudget};
use quorate_core::{Duration, Instant};

use crate::check::{Verdict, Violation, ensure};
use crate::rng::{Draw, Purpose, Seed};

const TOTAL: usize = 8_000;
const STEPS: usize = 30;

pub(super) fn run(draw: &mut Draw) -> Verdict {
    let (mut used, mut new) = (MemoryBudget::new(TOTAL), MemoryBudget::new(TOTAL));
    run_clients(&mut used, Instant::default(), draw)?;
    let later = Instant::default() + Duration::from_secs(3_600);
    let seed = Seed::new(draw.next_u64());
    let found = run_clients(&mut used, later, &mut seed.draw(Purpose::Options, 0, 0))?;
    let expected = run_clients(&mut new, later, &mut seed.draw(Purpose::Options, 0, 0))?;
    ensure(found == expected, "B11", &[], || {
        format!("a memory budget that was used decides {found:?}, and a new one {expected:?}")
    })
}

/// Lets random clients take memory and return all of it. Returns, for each step, whether memory was
/// granted and which connections were to be closed.
fn run_clients(
    budget: &mut MemoryBudget,
    mut now: Instant,
    draw: &mut Draw,
) -> Result<Vec<(bool, Vec<u64>)>, Violation> {
    let (mut held, mut decisions) = (Vec::<(Holder, usize)>::new(), Vec::new());
    while decisions.len() < STEPS || !held.is_empty() {
        let class = *draw.pick(&[
            Class::Ordinary,
            Class::Ordinary,
            Class::Essential,
            Class::Root,
        ]);
        let user = draw.pick(&[None, Some("a"), Some("b")]).map(Into::into);
        let (holder, bytes) = (
            Holder::new(class, user, draw.below(4)),
            draw.index(TOTAL / 3),
        );
        let is_granted = match draw.below(8) {
            action if !held.is_empty() && (action < 2 || decisions.len() >= STEPS) => {
                let position = draw.index(held.len());
                let (holder, bytes) = &mut held[position];
                let part = if draw.percent(30) { *bytes / 2 } else { *bytes };
                budget.release(holder, part);
                *bytes -= part;
                held.retain(|&(_, bytes)| bytes > 0);
                false
            }
            2 => {
                budget.force(&holder, bytes);
                true
            }
            3 => budget.take_free(&holder, bytes),
            _ => budget.take(&holder, bytes),
        };
        held.extend(is_granted.then_some((holder, bytes)));
        now = now + Duration::from_secs(1);
        let (evicted, sum) = (
            budget.poll_evictions(now),
            held.iter().map(|&(_, bytes)| bytes).sum::<usize>(),
        );
        let has_no_pressure = budget.is_plentiful() && !budget.is_scarce() && evicted.is_empty();
        ensure(
            budget.used() == sum && (has_no_pressure || sum > TOTAL / 4),
            "B11",
            &[],
            || format!("clients hold {sum} bytes of {budget:?}"),
        )?;
        decisions.push((is_granted, evicted));
    }
    Ok(decisions)
}
