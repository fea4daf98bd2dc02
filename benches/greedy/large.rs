//! Cases with large v2 operations and stalled readers. A case's size is its number of keys.

use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{io, thread};

use quorate_benches::load::fill;
use quorate_harness::http::Response;
use quorate_harness::{Wait, blocking};
use quorate_load::Api;
use tokio::time::sleep;

use super::Result;
use super::rig::{Measured, Rig};

const READERS: usize = 100;
const READERS_MIB_MAX: u64 = 256;
const TIMEOUT: Duration = Duration::from_secs(300);
const CONNECTIONS: usize = 128;
const DIRECTORY: &str = "/v2/keys/bench?recursive=true";

pub(crate) async fn recursive_delete(rig: &Rig, keys: usize) -> Result<Measured> {
    remove_directory(rig, keys, "DELETE", DIRECTORY).await
}

pub(crate) async fn directory_expiry(rig: &Rig, keys: usize) -> Result<Measured> {
    let expire = "/v2/keys/bench?dir=true&prevExist=true&ttl=1";
    remove_directory(rig, keys, "PUT", expire).await
}

/// Gives all keys TTLs that end within the same second.
pub(crate) async fn mass_expiry(rig: &Rig, keys: usize) -> Result<Measured> {
    let leader = rig.leader().address;
    let write_all = |keys: usize, due: Instant| {
        in_parallel(CONNECTIONS, |lane| {
            let mut client = Client::connect(leader)?;
            (lane..keys).step_by(CONNECTIONS).try_for_each(|key| {
                let ttl = due.saturating_duration_since(Instant::now()).as_secs() + 1;
                client.call("PUT", &format!("/v2/keys/bench/{key}?value=x&ttl={ttl}"))
            })
        })
    };
    // Times a tenth of the writes, and sets the expiry at twice the time that all of them need.
    let began = Instant::now();
    write_all(keys / 10, began + 10 * TIMEOUT)?;
    let due = Instant::now() + 20 * began.elapsed();
    write_all(keys, due)?;
    let left = due.checked_duration_since(Instant::now());
    sleep(left.ok_or("keys expired while being written")?).await;
    measure(rig, || wait_until_removed(rig)).await
}

/// Twelve clients list the whole directory at once.
pub(crate) async fn listings(rig: &Rig, keys: usize) -> Result<Measured> {
    let leader = rig.leader().address;
    fill(leader, keys, 16 << 10)?;
    let list = |_| Client::connect(leader)?.call("GET", DIRECTORY);
    measure(rig, || in_parallel(12, list)).await
}

/// 100 clients request a listing, and do not read it.
pub(crate) async fn stalled_readers(rig: &mut Rig, keys: usize) -> Result<Measured> {
    fill(rig.leader().address, keys, 100)?;
    // Memory left over from the writes would hide what the readers allocate.
    rig.cluster.members[0].restart()?;
    sleep(Duration::from_secs(5)).await;
    let (server, mut added) = (rig.leader(), 0);
    let case = async {
        // The member may still release memory, so growth counts from the lowest point.
        let mut lowest = server.resident()?;
        let mut readers = Vec::new();
        for _ in 0..READERS {
            let mut reader = Client::connect(server.address)?;
            reader.start("GET", DIRECTORY)?;
            readers.push(reader);
        }
        for _ in 0..100 {
            let resident = server.resident()?;
            lowest = lowest.min(resident);
            added = added.max(resident - lowest);
            sleep(Duration::from_millis(100)).await;
        }
        Ok((format!("{READERS} readers"), readers))
    };
    let mut measured = rig
        .measure_beside(rig.light_bystander(Api::V2), case)
        .await?;
    measured.added_mib = added >> 20;
    rig.require(measured.added_mib < READERS_MIB_MAX, "too much memory");
    Ok(measured)
}

/// Fills the directory, then measures the request that removes it until all its keys are gone.
async fn remove_directory(rig: &Rig, keys: usize, method: &str, target: &str) -> Result<Measured> {
    fill(rig.leader().address, keys, 64)?;
    let remove = || {
        Client::connect(rig.leader().address)?.call(method, target)?;
        wait_until_removed(rig)
    };
    measure(rig, remove).await
}

async fn measure(rig: &Rig, operation: impl FnOnce() -> io::Result<()>) -> Result<Measured> {
    let case = async {
        let began = Instant::now();
        operation()?;
        Ok((format!("took {:.1?}", began.elapsed()), ()))
    };
    rig.measure_beside(rig.light_bystander(Api::V2), case).await
}

/// Waits until every member has only the bystander's key, and its watches have caught up.
fn wait_until_removed(rig: &Rig) -> io::Result<()> {
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(50));
    for member in &rig.cluster.members {
        let is_removed = || Ok(member.metric("etcd_debugging_mvcc_keys_total")? <= 1.0);
        member.until(wait, "the keys are removed", is_removed)?;
        Client::connect(member.address)?.call("GET", "/v2/keys/bystander/0?wait=true")?;
    }
    Ok(())
}

fn in_parallel(count: usize, work: impl Fn(usize) -> io::Result<()> + Sync) -> io::Result<()> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|n| scope.spawn(move || work(n))).collect();
        threads
            .into_iter()
            .try_for_each(|it| it.join().expect("a client does not panic"))
    })
}

/// A connection that discards bodies. Any status but 2xx is an error.
struct Client(blocking::Client);

impl Client {
    fn connect(address: SocketAddr) -> io::Result<Self> {
        blocking::Client::connect(address, TIMEOUT).map(Self)
    }

    /// Sends a request and reads the response head.
    fn start(&mut self, method: &str, target: &str) -> io::Result<Response> {
        let head = self.0.open(method, target, &[], "")?;
        if !head.is_done() {
            return Err(io::Error::other(format!("{method} {target}: {head:?}")));
        }
        Ok(head)
    }

    fn call(&mut self, method: &str, target: &str) -> io::Result<()> {
        let head = self.start(method, target)?;
        self.0.body(&head, |_| {})
    }
}
