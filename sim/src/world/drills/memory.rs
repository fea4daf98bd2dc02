//! **memory.** A member with default settings stays within its memory, whatever a client stores,
//! overwrites, watches or deletes.
//!
//! This counts what is really allocated. In a cluster, members share values with each other and
//! with the checkers, so the drill has a single member, which owns all that its thread allocates.
//! It stands for one with 512 MiB, with all sizes divided by [`SCALE`].

use alloc_metrics::{MetricAlloc, thread_metrics};
use mimalloc::MiMalloc;
use quorate_core::replica::{Input, MemoryLimit, Output};
use quorate_core::store::v3::{Delete, KeyRange, Op, Request, Watch};
use quorate_core::store::{Operation, Refusal, Scope, Settings, Value};
use quorate_core::{Config, Duration, Policy, RequestError, RequestId, WatchId};

use super::cluster::{Cluster, LATENCY};
use super::requests::call;
use crate::check::{Verdict, Violation, ensure};
use crate::make;
use crate::rng::Draw;

#[global_allocator]
static ALLOCATOR: MetricAlloc<MiMalloc> = MetricAlloc::new(MiMalloc);

const SCALE: usize = 128;
const TOTAL_BYTES: usize = (512 << 20) / SCALE;

/// The defaults that `docs/guarantees.md` gives for that memory.
const QUOTA_BYTES: usize = (153 << 20) / SCALE;
const CLIENT_BYTES: usize = (128 << 20) / SCALE;

/// The program takes this much, and the allocator wastes a fifth. The rest is for the replica,
/// since the drill's only client holds none of the client budget.
const PROCESS_BYTES: usize = (48 << 20) / SCALE;
const HEAP_BYTES_MAX: usize = TOTAL_BYTES / 5 * 4 - PROCESS_BYTES;

const LEASE: i64 = 1;

struct Drill {
    cluster: Cluster,
    /// The bytes that the thread had allocated before the member started.
    bytes_before: isize,
    requests: u64,
}

pub(super) fn run(mut draw: Draw) -> Verdict {
    let value_bytes = *draw.pick(&[0, 32, 32, 300, 1_000, 2_000, 4_000]);
    let name_bytes = *draw.pick(&[0, 0, 0, 300]);
    let lease = *draw.pick(&[0, LEASE]);
    let mut drill = Drill::start(&mut draw)?;
    let put = |number: u64| {
        let (key, value) = (
            format!("/dir/{number:-<name_bytes$}"),
            vec![b'x'; value_bytes],
        );
        Request::Kv(make::v3_put(key.as_str().into(), Value::new(&value), lease))
    };
    let mut count = 0;
    drill.call(Request::Grant {
        id: LEASE,
        ttl: 1 << 20,
    })?;
    while drill.call(put(count))? {
        count += 1;
    }
    // This makes room for overwrites, since the quota counts the writes in flight.
    let first_keys = KeyRange::new(b"/dir/0", b"/dir/11");
    drill.call(Request::Kv(make::v3_delete(first_keys)))?;
    if draw.percent(50) {
        drill.open_unread_watch();
    }
    for _ in 0..count * draw.between(0, 4) {
        drill.call(put(draw.below(count)))?;
    }
    let with_previous = Delete {
        keys: KeyRange::all(),
        prev_kv: true,
    };
    match draw.below(4) {
        3 => drill.call(Request::Kv(Op::Delete(with_previous)))?,
        0 => drill.call(Request::Kv(make::v3_delete(KeyRange::all())))?,
        1 => drill.call(Request::Revoke(LEASE))?,
        _ => drill.propose(make::delete(make::path("/dir"), Scope::Tree))?,
    };
    // The history of the delete, and its checkpoint, perhaps beside a reload.
    for number in 0..count * draw.below(2) {
        drill.call(put(number))?;
    }
    let end = drill.cluster.now + Duration::from_secs(1);
    while drill.cluster.now < end {
        drill.step()?;
    }
    Ok(())
}

impl Drill {
    fn start(draw: &mut Draw) -> Result<Self, Violation> {
        let (bytes_before, full) = (thread_metrics().allocated_bytes, Config::default());
        let mut policy = Policy::production(&full, 0);
        let config = Config {
            checkpoint_bytes: full.checkpoint_bytes / SCALE,
            history_hot_bytes: full.history_hot_bytes / SCALE,
            log_bytes_max: full.log_bytes_max / SCALE,
            ..full
        };
        let mut memory = MemoryLimit::new(TOTAL_BYTES as u64, 0).holding(QUOTA_BYTES as u64);
        memory.reserved_bytes = (CLIENT_BYTES + PROCESS_BYTES) as u64;
        memory.full_room_bytes /= SCALE as u64;
        (policy.memory, policy.quota_bytes) = (Some(memory), Some(QUOTA_BYTES as u64));
        policy.checkpoint_backlog_max = policy.checkpoint_backlog_max.map(|it| it / SCALE);
        policy.thresholds.view_bytes_max /= SCALE as u64;
        policy.thresholds.detached_keys_min /= SCALE;

        let mut cluster = Cluster::with_members(draw, LATENCY, config, 1);
        cluster.members[0].work_unit = Duration::from_nanos(200);
        cluster.members[0].checkpoint_time = Duration::from_millis(*draw.pick(&[1, 30, 500]));
        cluster.send(0, Input::SetPolicy(policy));
        cluster.start()?;
        let mut drill = Self {
            cluster,
            bytes_before,
            requests: 0,
        };
        let mut settings = Settings::default();
        settings.slice_bytes /= SCALE as u64;
        drill.propose(Operation::Configure(settings))?;
        Ok(drill)
    }

    fn open_unread_watch(&mut self) {
        let filter = Watch {
            keys: KeyRange::all(),
            ..Watch::default()
        };
        let watch = Input::WatchV3 {
            stream: 1,
            watch: WatchId(1),
            filter,
            credit: 1,
        };
        self.cluster.send(0, watch);
    }

    fn call(&mut self, request: Request) -> Result<bool, Violation> {
        self.request(|id| call(id, request))
    }

    fn propose(&mut self, operation: Operation) -> Result<bool, Violation> {
        let command = make::command(operation);
        self.request(|request| Input::Propose { request, command })
    }

    /// Waits for the response. Returns false if the quota has refused the request.
    fn request(&mut self, input: impl FnOnce(RequestId) -> Input) -> Result<bool, Violation> {
        self.requests += 1;
        self.cluster.send(0, input(RequestId(self.requests)));
        loop {
            for output in self.step()? {
                let Output::Reply { result, .. } = output else {
                    continue;
                };
                let is_over_quota = matches!(&result, Err(RequestError::Store { error, .. })
                    if matches!(error.reason, Refusal::QuotaExceeded { .. }));
                ensure(result.is_ok() || is_over_quota, "memory", &[], || {
                    format!("a write within the quota fails: {result:?}")
                })?;
                return Ok(!is_over_quota);
            }
        }
    }

    fn step(&mut self) -> Result<Vec<Output>, Violation> {
        let (_, outputs) = self.cluster.step()?;
        let bytes = thread_metrics().allocated_bytes - self.bytes_before;
        ensure(bytes <= HEAP_BYTES_MAX.cast_signed(), "memory", &[], || {
            let store = self.cluster.members[0].replica.store();
            format!(
                "in the drill of memory, after request {}, a member that now has {} keys has \
                 allocated {bytes} bytes; the program and the allocator leave it \
                 {HEAP_BYTES_MAX} of {TOTAL_BYTES}",
                self.requests,
                store.key_count()
            )
        })?;
        Ok(outputs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::id_of;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn an_allocation_beyond_the_limit_is_noticed() {
        let mut drill = Drill::start(&mut Seed::new(0).draw(Purpose::Options, 0, 0)).unwrap();
        assert_eq!(id_of(&drill.step().map(drop)), "holds");
        let ballast = std::hint::black_box(vec![0_u8; HEAP_BYTES_MAX]);
        assert_eq!(id_of(&drill.step().map(drop)), "memory");
        drop(ballast);
    }
}
