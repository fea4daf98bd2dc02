//! Selects the endpoint for a connection, staying with the current one until it fails.

use crate::net::dns::Target;

/// A server that connections can be relayed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) target: Target,
    /// Its certificate must be verified before any client data is sent to it.
    pub(super) must_prove: bool,
}

/// The endpoints and their health.
#[derive(Debug, Default)]
pub(super) struct Pool {
    places: Vec<Place>,
}

#[derive(Clone, Debug)]
struct Place {
    endpoint: Endpoint,
    /// The last connection went to this endpoint.
    is_current: bool,
    /// The last attempt to use it failed.
    is_down: bool,
    /// It has passed any required certificate check since it last failed.
    has_proved: bool,
}

impl Pool {
    /// Replaces the endpoints, keeping the state of those that remain. Returns whether the list
    /// changed.
    pub(super) fn replace(&mut self, endpoints: Vec<Endpoint>) -> bool {
        let known = |endpoint: &Endpoint| {
            let mut places = self.places.iter();
            places.find(|place| place.endpoint.place() == endpoint.place())
        };
        let place = |endpoint: Endpoint| {
            let known = known(&endpoint);
            Place {
                is_current: known.is_some_and(|known| known.is_current),
                is_down: known.is_some_and(|known| known.is_down),
                has_proved: known.is_some_and(|known| known.has_proved),
                endpoint,
            }
        };
        let places: Vec<Place> = endpoints.into_iter().map(place).collect();
        let is_new = !places.iter().map(|p| &p.endpoint).eq(self.endpoints());
        self.places = places;
        is_new
    }

    /// All endpoints, in their original order.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.places.iter().map(|place| &place.endpoint)
    }

    /// The order in which to try the endpoints. `dice(n)` returns a random number below `n`.
    pub(super) fn order(&self, mut dice: impl FnMut(u64) -> u64) -> Vec<Endpoint> {
        let mut rest: Vec<&Place> = self.places.iter().collect();
        let mut order = Vec::new();
        // Failed endpoints come last but are still tried, because they may have recovered.
        while let Some(class) = rest.iter().map(|place| place.class()).min() {
            let (mut equals, others) = rest.into_iter().partition(|p| p.class() == class);
            rest = others;
            if let Some(current) = equals.iter().position(|place| place.is_current) {
                order.push(equals.remove(current).endpoint.clone());
            }
            while !equals.is_empty() {
                let next = choose(&equals, &mut dice);
                order.push(equals.remove(next).endpoint.clone());
            }
        }
        order
    }

    /// Makes `endpoint` the current one, after a successful connection.
    pub(super) fn chosen(&mut self, endpoint: &Endpoint) {
        for place in &mut self.places {
            place.is_current = place.endpoint == *endpoint;
        }
        self.is_back(endpoint);
    }

    /// Marks `endpoint` as reachable and verified.
    pub(super) fn is_back(&mut self, endpoint: &Endpoint) {
        if let Some(place) = self.place(endpoint) {
            (place.is_down, place.has_proved) = (false, true);
        }
    }

    /// Marks `endpoint` as down. It must be verified again before its next use.
    pub(super) fn failed(&mut self, endpoint: &Endpoint) {
        if let Some(place) = self.place(endpoint) {
            (place.is_down, place.has_proved, place.is_current) = (true, false, false);
        }
    }

    /// The endpoints that are marked as down.
    pub(super) fn down(&self) -> Vec<Endpoint> {
        let down = self.places.iter().filter(|place| place.is_down);
        down.map(|place| place.endpoint.clone()).collect()
    }

    /// Whether the endpoint's certificate still needs to be verified.
    pub(super) fn must_prove(&self, endpoint: &Endpoint) -> bool {
        let mut places = self.places.iter();
        let place = places.find(|place| place.endpoint == *endpoint);
        endpoint.must_prove && place.is_none_or(|place| !place.has_proved)
    }

    fn place(&mut self, endpoint: &Endpoint) -> Option<&mut Place> {
        let mut places = self.places.iter_mut();
        places.find(|place| place.endpoint == *endpoint)
    }
}

impl Endpoint {
    /// `host:port`.
    pub(super) fn place(&self) -> String {
        self.target.place()
    }
}

impl Place {
    /// Lower ones are tried first.
    fn class(&self) -> (bool, u16) {
        (self.is_down, self.endpoint.target.priority)
    }
}

/// Picks one of `places` at random by weight (RFC 2782). One with weight 0 is rarely picked, unless
/// all have weight 0.
fn choose(places: &[&Place], dice: &mut impl FnMut(u64) -> u64) -> usize {
    let weight = |place: &Place| u64::from(place.endpoint.target.weight);
    let sum: u64 = places.iter().map(|place| weight(place)).sum();
    if sum == 0 {
        let one = dice(places.len() as u64);
        return usize::try_from(one).expect("the position fits usize");
    }
    let mut roll = dice(sum + 1);
    let light = places.iter().position(|place| weight(place) == 0);
    if let (0, Some(light)) = (roll, light) {
        return light;
    }
    roll = roll.max(1);
    let mut passed = 0;
    let heavy = places.iter().position(|place| {
        passed += weight(place);
        passed >= roll
    });
    heavy.expect("the sum is reached")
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
            must_prove: false,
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
        pool.chosen(&all[1]);
        for roll in 0..4 {
            assert!(hosts(&pool, roll).starts_with("b "));
        }
        pool.failed(&all[1]);
        assert_eq!(hosts(&pool, 1), "a c b", "it may be back");
        pool.chosen(&all[2]);
        pool.is_back(&all[1]);
        assert_eq!(hosts(&pool, 1), "c a b", "and is one of many then");
    }

    #[test]
    fn an_available_endpoint_with_lower_priority_value_is_preferred() {
        let (near, far) = (endpoint("near", 1, 0), endpoint("far", 2, 9));
        let mut pool = pool(&[far.clone(), near.clone()]);
        assert_eq!(hosts(&pool, 0), "near far");
        pool.failed(&near);
        pool.chosen(&far);
        assert_eq!(hosts(&pool, 0), "far near");
        assert_eq!(pool.down(), std::slice::from_ref(&near));
        pool.is_back(&near);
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
        pool.failed(&old);
        assert!(!pool.replace(vec![old.clone(), new.clone()]));
        assert_eq!(pool.down(), std::slice::from_ref(&old));
        assert!(pool.replace(vec![old.clone()]));
        assert_eq!(hosts(&pool, 0), "old");
    }
}
