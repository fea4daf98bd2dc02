//! Selects the endpoint for a connection, staying with the current one until it fails.

use crate::net::dns::Target;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) target: Target,
    /// Its certificate must be verified before any client data is sent to it.
    pub(super) needs_verification: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pool {
    entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    endpoint: Endpoint,
    is_current: bool,
    is_down: bool,
    /// It has passed any required certificate check since it last failed.
    is_verified: bool,
}

impl Pool {
    /// Keeps the state of the endpoints that remain. Returns whether the list changed.
    pub(super) fn replace(&mut self, endpoints: Vec<Endpoint>) -> bool {
        let to_entry = |endpoint: Endpoint| {
            let mut entries = self.entries.iter();
            let known = entries.find(|entry| entry.endpoint.address() == endpoint.address());
            Entry {
                is_current: known.is_some_and(|known| known.is_current),
                is_down: known.is_some_and(|known| known.is_down),
                is_verified: known.is_some_and(|known| known.is_verified),
                endpoint,
            }
        };
        let entries: Vec<Entry> = endpoints.into_iter().map(to_entry).collect();
        let has_changed = !entries.iter().map(|p| &p.endpoint).eq(self.endpoints());
        self.entries = entries;
        has_changed
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.entries.iter().map(|entry| &entry.endpoint)
    }

    /// The order in which to try the endpoints: working ones before failed ones, and then by SRV
    /// priority. Among equals, the current endpoint comes first, and the others are drawn by
    /// weight. `random_below(n)` returns a random number below `n`.
    pub(super) fn order(&self, mut random_below: impl FnMut(u64) -> u64) -> Vec<Endpoint> {
        let mut rest: Vec<&Entry> = self.entries.iter().collect();
        let mut order = Vec::new();
        // Failed endpoints come last but are still tried, because they may have recovered.
        while let Some(rank) = rest.iter().map(|entry| entry.rank()).min() {
            let (mut equals, others) = rest.into_iter().partition(|p| p.rank() == rank);
            rest = others;
            if let Some(current) = equals.iter().position(|entry| entry.is_current) {
                order.push(equals.remove(current).endpoint.clone());
            }
            while !equals.is_empty() {
                let next = choose(&equals, &mut random_below);
                order.push(equals.remove(next).endpoint.clone());
            }
        }
        order
    }

    pub(super) fn mark_current(&mut self, endpoint: &Endpoint) {
        for entry in &mut self.entries {
            entry.is_current = entry.endpoint == *endpoint;
        }
        self.mark_up(endpoint);
    }

    pub(super) fn mark_up(&mut self, endpoint: &Endpoint) {
        if let Some(entry) = self.entry_mut(endpoint) {
            (entry.is_down, entry.is_verified) = (false, true);
        }
    }

    /// Marks `endpoint` as down. It must be verified again before its next use.
    pub(super) fn mark_down(&mut self, endpoint: &Endpoint) {
        if let Some(entry) = self.entry_mut(endpoint) {
            (entry.is_down, entry.is_verified, entry.is_current) = (true, false, false);
        }
    }

    pub(super) fn down(&self) -> Vec<Endpoint> {
        let down = self.entries.iter().filter(|entry| entry.is_down);
        down.map(|entry| entry.endpoint.clone()).collect()
    }

    pub(super) fn needs_verification(&self, endpoint: &Endpoint) -> bool {
        let mut entries = self.entries.iter();
        let entry = entries.find(|entry| entry.endpoint == *endpoint);
        endpoint.needs_verification && entry.is_none_or(|entry| !entry.is_verified)
    }

    fn entry_mut(&mut self, endpoint: &Endpoint) -> Option<&mut Entry> {
        let mut entries = self.entries.iter_mut();
        entries.find(|entry| entry.endpoint == *endpoint)
    }
}

impl Endpoint {
    pub(super) fn address(&self) -> String {
        self.target.place()
    }
}

impl Entry {
    fn rank(&self) -> (bool, u16) {
        (self.is_down, self.endpoint.target.priority)
    }
}

/// Picks by weight (RFC 2782). Weight 0 is rarely picked, unless all entries have it.
fn choose(entries: &[&Entry], random_below: &mut impl FnMut(u64) -> u64) -> usize {
    let weight = |entry: &Entry| u64::from(entry.endpoint.target.weight);
    let sum: u64 = entries.iter().map(|entry| weight(entry)).sum();
    if sum == 0 {
        let one = random_below(entries.len() as u64);
        return usize::try_from(one).expect("the position fits usize");
    }
    // With the weights 0, 1 and 3, a roll of 0 picks the first entry, 1 the second, and 2 to 4 the
    // third. Without an entry of weight 0, a roll of 0 counts as 1.
    let mut roll = random_below(sum + 1);
    let zero_weight = entries.iter().position(|entry| weight(entry) == 0);
    if let (0, Some(zero_weight)) = (roll, zero_weight) {
        return zero_weight;
    }
    roll = roll.max(1);
    let mut running_sum = 0;
    let picked = entries.iter().position(|entry| {
        running_sum += weight(entry);
        running_sum >= roll
    });
    picked.expect("the sum is reached")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(host: &str, priority: u16, weight: u16) -> Endpoint {
        let host = host.to_owned();
        let target = Target {
            priority,
            weight,
            host,
            port: 2379,
        };
        Endpoint {
            target,
            needs_verification: false,
        }
    }

    fn pool(endpoints: &[Endpoint]) -> Pool {
        let mut pool = Pool::default();
        assert!(pool.replace(endpoints.to_vec()));
        pool
    }

    fn hosts(pool: &Pool, roll: u64) -> String {
        let order = pool.order(|end| roll.min(end - 1));
        let hosts = order.iter().map(|endpoint| endpoint.target.host.as_str());
        hosts.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_working_endpoint_is_kept() {
        let all = ["a", "b", "c"].map(|host| endpoint(host, 0, 1));
        let mut pool = pool(&all);
        pool.mark_current(&all[1]);
        for roll in 0..4 {
            assert!(hosts(&pool, roll).starts_with("b "));
        }
        pool.mark_down(&all[1]);
        assert_eq!(hosts(&pool, 1), "a c b", "a failed endpoint is tried last");
        pool.mark_current(&all[2]);
        pool.mark_up(&all[1]);
        assert_eq!(
            hosts(&pool, 1),
            "c a b",
            "a recovered endpoint is not the current one"
        );
    }

    #[test]
    fn an_available_endpoint_with_lower_priority_value_is_preferred() {
        let (near, far) = (endpoint("near", 1, 0), endpoint("far", 2, 9));
        let mut pool = pool(&[far.clone(), near.clone()]);
        assert_eq!(hosts(&pool, 0), "near far");
        pool.mark_down(&near);
        pool.mark_current(&far);
        assert_eq!(hosts(&pool, 0), "far near");
        assert_eq!(pool.down(), std::slice::from_ref(&near));
        pool.mark_up(&near);
        assert_eq!(hosts(&pool, 0), "near far");
    }

    #[test]
    fn weights_are_proportions() {
        let all = [
            endpoint("none", 0, 0),
            endpoint("one", 0, 1),
            endpoint("three", 0, 3),
        ];
        let pool = pool(&all);
        let first = (0..5).map(|roll| pool.order(|end| roll.min(end - 1))[0].target.host.clone());
        assert_eq!(
            first.collect::<Vec<_>>(),
            ["none", "one", "three", "three", "three"]
        );
    }

    #[test]
    fn endpoint_state_survives_a_new_list() {
        let (old, new) = (endpoint("old", 0, 1), endpoint("new", 0, 1));
        let mut pool = pool(&[old.clone(), new.clone()]);
        pool.mark_down(&old);
        assert!(!pool.replace(vec![old.clone(), new.clone()]));
        assert_eq!(pool.down(), std::slice::from_ref(&old));
        assert!(pool.replace(vec![old.clone()]));
        assert_eq!(hosts(&pool, 0), "old");
    }
}
