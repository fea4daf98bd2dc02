//! A workload that imitates the requests of three Kubernetes API servers.
//!
//! Each update compares the object's revision. Node leases have 500 bytes, events have 1 KiB and a
//! lease, and other objects have 1 to 8 KiB. Each API server watches every resource with `prev_kv`,
//! and one resource per second is listed in pages, unless [`Plan::list_interval`] sets a rate.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::v3::{KeyRange, equals, operation, put_request};
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use quorate_proto::response_op::Response;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::plan::{Api, Plan, Target, require};
use crate::report::{Failure, Report, record};
use crate::session::Dialer;
use crate::timeout::within;
use crate::v3::Session;

const API_SERVERS: usize = 3;
const RESOURCES: [&str; 5] = ["pods", "nodes", "endpoints", "events", "leases"];
const PODS: usize = 0;
const NODES: usize = 1;
const ENDPOINTS: usize = 2;
const EVENTS: usize = 3;
const LEASES: usize = 4;
/// In a large cluster, one in this many updates changes a pod, and the others renew node leases.
const UPDATES_PER_POD_UPDATE: u64 = 14;
const PODS_PER_NODE: u64 = 6;
const NODE_LEASE_BYTES: usize = 500;
const OBJECT_BYTES_MIN: usize = 1 << 10;
const OBJECT_BYTES_MAX: usize = 8 << 10;
const OBJECTS_MAX: u64 = 10_000_000;
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// Paced pages overlap, so that a slow server gets as many as a fast one, up to one for each watch.
const PAGES_IN_FLIGHT_MAX: usize = API_SERVERS * RESOURCES.len();
/// Kubernetes compacts to the revision of five minutes ago. A short run needs a shorter interval.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// A prime, so that consecutive updates are spread over the objects.
const STRIDE: u64 = 104_729;

#[derive(Clone, Copy)]
enum Mix {
    /// All objects are updated equally often.
    Uniform,
    /// Each node has a lease, six pods and three other objects. Only leases and pods are updated.
    LargeCluster,
}

impl Mix {
    const fn of(plan: &Plan) -> Self {
        if plan.is_large_cluster {
            Self::LargeCluster
        } else {
            Self::Uniform
        }
    }

    /// The resources of consecutive objects. The pattern repeats.
    const fn pattern(self) -> &'static [usize] {
        match self {
            Self::Uniform => &[PODS, LEASES, PODS, NODES, PODS, LEASES, ENDPOINTS, EVENTS],
            Self::LargeCluster => &[
                LEASES, PODS, PODS, PODS, PODS, PODS, PODS, NODES, ENDPOINTS, EVENTS,
            ],
        }
    }

    fn resource(self, object: u64) -> usize {
        let pattern = self.pattern();
        pattern[usize::try_from(object % pattern.len() as u64).unwrap_or_default()]
    }

    /// The object that the update with this `number` changes, out of `objects` in total. In a large
    /// cluster, node `n` owns the ten objects from `10 * n`: first its lease, then its six pods.
    fn target(self, number: u64, objects: u64) -> u64 {
        let spread = |number: u64, end: u64| number.wrapping_mul(STRIDE) % end;
        let per_node = self.pattern().len() as u64;
        let nodes = (objects / per_node).max(1);
        let pod_updates = number / UPDATES_PER_POD_UPDATE;
        match self {
            Self::Uniform => spread(number, objects),
            Self::LargeCluster if number % UPDATES_PER_POD_UPDATE == UPDATES_PER_POD_UPDATE - 1 => {
                // A node's six pods follow its lease in the pattern.
                let pod = spread(pod_updates, PODS_PER_NODE * nodes);
                let (node, pod_in_node) = (pod / PODS_PER_NODE, pod % PODS_PER_NODE);
                (node * per_node + 1 + pod_in_node) % objects
            }
            // `number - pod_updates` counts the lease renewals so far, and picks the node.
            Self::LargeCluster => spread(number - pod_updates, nodes) * per_node,
        }
    }
}

pub(super) struct ControlPlane {
    mix: Mix,
    revisions: RefCell<Vec<i64>>,
    lease: i64,
    /// Incompressible bytes, from which the values are cut.
    noise: Vec<u8>,
    /// Each value starts with the time at which its update was due, in nanoseconds since this one.
    epoch: Instant,
    /// Acknowledged updates, and the events that have arrived.
    updates: Cell<usize>,
    events: Cell<usize>,
    /// The oldest revision that a list still needs, above which `compact` must not compact. While
    /// the first page is awaited, the list's revision is unknown, so this is 0 and blocks every
    /// compaction. Between lists it is `i64::MAX`, which blocks none.
    listing: Cell<i64>,
    report: Rc<RefCell<Report>>,
}

pub(super) async fn fill(target: &Target, plan: &Plan, interrupted: &AtomicBool) -> io::Result<()> {
    validate(plan)?;
    require(target.api == Api::V3, "this workload needs the v3 API")?;
    let session = Session::connect(&target.endpoints[0], target);
    let (session, noise) = (within(target.timeout, session).await?, noise());
    let grant = pb::LeaseGrantRequest {
        ttl: 2 * Plan::DURATION_MAX.as_secs().cast_signed(),
        id: lease_id(&session),
    };
    let granted = within(target.timeout, session.client.lease_grant(grant)).await;
    granted.map_err(Failure::from)?;
    let objects = (0..plan.keys).take_while(|_| !interrupted.load(Ordering::Relaxed));
    let create = |object| {
        let resource = Mix::of(plan).resource(object);
        let key = key(&session, resource, object);
        let request = put_request(key, value(&noise, resource, object, 0), 0);
        within(target.timeout, session.client.put(request))
    };
    let puts = stream::iter(objects).map(create).buffer_unordered(64);
    let done = puts.try_for_each(async |_| Ok(())).await;
    Ok(done.map_err(Failure::from)?)
}

pub(super) async fn clean_up(session: &Session) {
    let id = lease_id(session);
    let _ = (session.client.lease_revoke(pb::LeaseRevokeRequest { id })).await;
}

/// The ID of the lease that all runs below one prefix share: a hash, made positive and nonzero.
fn lease_id(session: &Session) -> i64 {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&session.prefix);
    (hash >> 1 | 1).cast_signed()
}

impl ControlPlane {
    pub(super) async fn start(
        dialer: &Dialer,
        plan: &Plan,
        timeout: Duration,
        report: &Rc<RefCell<Report>>,
        tasks: &mut JoinSet<Result<(), Failure>>,
    ) -> io::Result<Rc<Self>> {
        validate(plan)?;
        let session = Rc::clone(dialer.session(0).await?.v3()?);
        let objects = usize::try_from(plan.keys).map_err(io::Error::other)?;
        let this = Rc::new(Self {
            mix: Mix::of(plan),
            revisions: RefCell::new(vec![0; objects]),
            lease: lease_id(&session),
            noise: noise(),
            epoch: Instant::now(),
            updates: Cell::new(0),
            events: Cell::new(0),
            listing: Cell::new(i64::MAX),
            report: Rc::clone(report),
        });
        let mut pages = Vec::new();
        for resource in RESOURCES {
            pages.extend(this.list(&session, resource, plan.limit, timeout).await?);
            for server in 0..API_SERVERS {
                let mut create = range(&session, resource).watch_request(0);
                create.prev_kv = true;
                let (session, this) = (dialer.session(server).await?, Rc::clone(&this));
                let watch = session.v3()?.follow(create, move |it| this.on_event(it));
                tasks.spawn_local(within(timeout, watch).await?);
            }
        }
        report.borrow_mut().page_time.reset();
        let (lister, limit, interval) = (Rc::clone(&this), plan.limit, plan.list_interval);
        if plan.compacts {
            tasks.spawn_local(Rc::clone(&this).compact(Rc::clone(&session), timeout));
        }
        tasks.spawn_local(async move {
            if let Some(interval) = interval {
                return lister.pace_pages(&session, &pages, interval, timeout).await;
            }
            for resource in RESOURCES.iter().cycle() {
                sleep(LIST_INTERVAL).await;
                lister.list(&session, resource, limit, timeout).await?;
            }
            Ok(())
        });
        Ok(this)
    }

    /// Updates one object. After a conflict it tries again, as an API server does.
    pub(super) async fn update(
        &self,
        session: &Session,
        number: u64,
        due: Instant,
    ) -> Result<(), Failure> {
        let objects = self.revisions.borrow().len() as u64;
        let object = self.mix.target(number, objects);
        let resource = self.mix.resource(object);
        let due = u64::try_from((due - self.epoch).as_nanos()).unwrap_or_default();
        let lease = if resource == EVENTS { self.lease } else { 0 };
        let value = value(&self.noise, resource, object, due);
        let put = put_request(key(session, resource, object), value, lease);
        let slot = usize::try_from(object).unwrap_or_default();
        loop {
            let known = self.revisions.borrow()[slot];
            let response = session
                .client
                .txn(compare_and_put(put.clone(), known))
                .await?;
            // After a conflict, the transaction has read the object's revision. After a success,
            // that revision is the transaction's own.
            let current = match response
                .responses
                .first()
                .and_then(|it| it.response.as_ref())
            {
                Some(Response::ResponseRange(it)) => it.kvs.first().map(|it| it.mod_revision),
                _ => response.header.map(|header| header.revision),
            };
            self.revisions.borrow_mut()[slot] = current.unwrap_or_default();
            if response.succeeded {
                self.updates.set(self.updates.get() + 1);
                return Ok(());
            }
        }
    }

    pub(super) async fn drained(&self) {
        while self.events.get() < API_SERVERS * self.updates.get() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn on_event(&self, event: &pb::Event) {
        let Some(due) = event.kv.as_ref().and_then(|it| it.value.first_chunk()) else {
            return;
        };
        let due = Duration::from_nanos(u64::from_le_bytes(*due));
        let delay = self.epoch.elapsed().saturating_sub(due);
        record(&mut self.report.borrow_mut().watch_delay, delay, 1);
        self.events.set(self.events.get() + 1);
    }

    /// Reads as many pages in each `interval` as there are, evenly spaced. They are out of order,
    /// because a page's cost depends on its resource and, in etcd, on the number of keys after it.
    /// A run shorter than the interval would otherwise see only the first pods.
    async fn pace_pages(
        &self,
        session: &Session,
        pages: &[pb::RangeRequest],
        interval: Duration,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        let read = |number: u32| async move {
            sleep_until(started + interval.mul_f64(f64::from(number) / pages.len() as f64)).await;
            let (request, sent) = (pages[scatter(number, pages.len())].clone(), Instant::now());
            within(timeout, session.client.range(request)).await?;
            record(&mut self.report.borrow_mut().page_time, sent.elapsed(), 1);
            Ok(())
        };
        let reads = stream::iter(0..u32::MAX).map(read);
        reads
            .buffer_unordered(PAGES_IN_FLIGHT_MAX)
            .try_collect()
            .await
    }

    /// Lists a resource, and returns a request for each of its pages at the current revision.
    async fn list(
        &self,
        session: &Session,
        resource: &str,
        limit: u32,
        timeout: Duration,
    ) -> Result<Vec<pb::RangeRequest>, Failure> {
        let mut pages = Vec::new();
        let mut request = range(session, resource).request();
        request.limit = limit.into();
        self.listing.set(0);
        loop {
            pages.push(pb::RangeRequest {
                revision: 0,
                ..request.clone()
            });
            let sent = Instant::now();
            let page = within(timeout, session.client.range(request.clone())).await?;
            record(&mut self.report.borrow_mut().page_time, sent.elapsed(), 1);
            let mut revisions = self.revisions.borrow_mut();
            for pair in &page.kvs {
                if let Some(known) = number_in(&pair.key).and_then(|it| revisions.get_mut(it)) {
                    *known = pair.mod_revision.max(*known);
                }
            }
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                self.listing.set(i64::MAX);
                return Ok(pages);
            };
            request.key = [&last.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
                self.listing.set(request.revision);
            }
        }
    }

    /// Periodically compacts to an earlier revision, once its events have arrived and no list needs
    /// an older one.
    async fn compact(self: Rc<Self>, session: Rc<Session>, limit: Duration) -> Result<(), Failure> {
        loop {
            let revision = within(limit, session.revision()).await?;
            let updates = self.updates.get();
            sleep(COMPACTION_INTERVAL).await;
            while self.events.get() < API_SERVERS * updates || self.listing.get() < revision {
                sleep(COMPACTION_INTERVAL / 10).await;
            }
            let request = pb::CompactionRequest {
                revision,
                physical: false,
            };
            match within(limit, session.client.compact(request)).await {
                Err(status) if status.code() != tonic::Code::OutOfRange => Err(status)?,
                // `OutOfRange` means that the revision is compacted already.
                Ok(_) | Err(_) => {}
            }
        }
    }
}

/// Maps consecutive numbers evenly over `0..end`, in steps of `end` divided by the golden ratio.
fn scatter(number: u32, end: usize) -> usize {
    let fraction = u64::from(number.wrapping_mul(0x9E37_79B9));
    usize::try_from((fraction * end as u64) >> 32).unwrap_or_default()
}

fn validate(plan: &Plan) -> io::Result<()> {
    let problem = format!("keys must be at most {OBJECTS_MAX} in this workload");
    require(plan.keys <= OBJECTS_MAX, &problem)
}

fn compare_and_put(put: pb::PutRequest, known: i64) -> pb::TxnRequest {
    let only = |request| vec![operation(request)];
    let (key, revision) = (
        put.key.clone(),
        pb::compare::TargetUnion::ModRevision(known),
    );
    pb::TxnRequest {
        failure: only(Request::RequestRange(KeyRange::single(&key).request())),
        compare: vec![equals(key, revision)],
        success: only(Request::RequestPut(put)),
    }
}

fn key(session: &Session, resource: usize, object: u64) -> Bytes {
    let resource = RESOURCES[resource];
    format!("{}/{resource}/default/{object}", session.prefix).into()
}

fn number_in(key: &[u8]) -> Option<usize> {
    str::from_utf8(key).ok()?.rsplit('/').next()?.parse().ok()
}

fn range(session: &Session, resource: &str) -> KeyRange {
    KeyRange::prefix(format!("{}/{resource}/", session.prefix).as_bytes())
}

/// Bytes that do not compress, from a linear congruential generator.
fn noise() -> Vec<u8> {
    let mut state = 1_u64;
    let next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next)
        .take(8 * OBJECT_BYTES_MAX)
        .collect()
}

/// Builds an object's value. Its size is fixed for each object, and its content depends on `due`.
fn value(noise: &[u8], resource: usize, object: u64, due: u64) -> Bytes {
    let below = |number: u64, end: usize| usize::try_from(number % end as u64).unwrap_or_default();
    let length = match resource {
        LEASES => NODE_LEASE_BYTES,
        EVENTS => OBJECT_BYTES_MIN,
        _ => OBJECT_BYTES_MIN + below(object * STRIDE, OBJECT_BYTES_MAX - OBJECT_BYTES_MIN),
    };
    // The first 8 bytes hold `due`, from which a watcher computes the event's delay.
    let content = &noise[below(due ^ object, noise.len() - length)..][..length - size_of::<u64>()];
    [&due.to_le_bytes(), content].concat().into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_short_run_samples_every_tenth_of_a_list_equally() {
        for pages in [10, 600, 2000] {
            let mut tenths = [0; 10];
            for number in 0..100 {
                tenths[scatter(number, pages) * 10 / pages] += 1;
            }
            assert!(tenths.iter().all(|it| (8..=12).contains(it)), "{tenths:?}");
        }
    }

    #[test]
    fn a_large_cluster_updates_every_lease_and_pod_at_13_to_1() {
        let mix = Mix::LargeCluster;
        let targets = Vec::from_iter((0..8400).map(|number| mix.target(number, 1000)));
        for (resource, updates, objects) in [(LEASES, 7800, 100), (PODS, 600, 600)] {
            let own = targets.iter().filter(|&&it| mix.resource(it) == resource);
            assert_eq!(own.clone().count(), updates);
            assert_eq!(BTreeSet::from_iter(own).len(), objects);
        }
    }
}
