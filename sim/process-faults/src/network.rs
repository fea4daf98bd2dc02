//! UDP relays that partition the members and delay their traffic, without firewall rules.
//!
//! Each member advertises a relay as its peer URL. Members dial from ephemeral ports, so the relay
//! identifies a sender by finding its socket in `/proc`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Longer than the idle timeout of a peer connection, so only dead flows are closed.
const FLOW_TIMEOUT: Duration = Duration::from_secs(15);

const DATAGRAM_BYTES: usize = 1 << 16;

/// The most datagrams that wait for their delay. Further ones are dropped, as by a router.
const DELAYED_MAX: usize = 4096;

#[derive(Clone)]
pub(crate) struct Network {
    state: Arc<Mutex<State>>,
    delay: Duration,
    delayed: SyncSender<Delayed>,
}

struct Delayed {
    due: Instant,
    socket: Arc<UdpSocket>,
    bytes: Vec<u8>,
    to: SocketAddr,
}

#[derive(Default)]
struct State {
    processes: BTreeMap<usize, u32>,
    /// Datagrams from the first member to the second are dropped.
    blocked: BTreeSet<(usize, usize)>,
}

struct Flow {
    dialer: usize,
    /// The relay's own socket toward its member.
    upstream: Arc<UdpSocket>,
}

impl Network {
    /// Every datagram takes `delay`. The delay is fixed for the whole run: members estimate a
    /// link's latency by its connection's shortest round trip, so they would ignore a later rise.
    pub(crate) fn new(delay: Duration) -> Self {
        let (delayed, queue) = mpsc::sync_channel::<Delayed>(DELAYED_MAX);
        thread::spawn(move || {
            for datagram in queue {
                thread::sleep(datagram.due.saturating_duration_since(Instant::now()));
                let _ = datagram.socket.send_to(&datagram.bytes, datagram.to);
            }
        });
        Self {
            state: Arc::default(),
            delay,
            delayed,
        }
    }

    pub(crate) fn register(&self, member: usize, process: u32) {
        self.state().processes.insert(member, process);
    }

    pub(crate) fn block(&self, from: usize, to: usize) {
        self.state().blocked.insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.state().blocked.clear();
    }

    /// Relays datagrams from `public` to `member` at `private` until the test exits.
    pub(crate) fn relay(
        &self,
        member: usize,
        public: SocketAddr,
        private: SocketAddr,
    ) -> io::Result<()> {
        let socket = Arc::new(UdpSocket::bind(public)?);
        let network = self.clone();
        thread::spawn(move || {
            let mut flows = BTreeMap::<SocketAddr, Weak<Flow>>::new();
            let mut buffer = vec![0; DATAGRAM_BYTES];
            while let Ok((length, source)) = socket.recv_from(&mut buffer) {
                // A flow ends with its reply thread. An unknown sender gets an empty `Weak`, so its
                // datagram is dropped and the next one is looked up again.
                flows.retain(|_, flow| flow.strong_count() > 0);
                if let Entry::Vacant(entry) = flows.entry(source) {
                    entry.insert(
                        network
                            .open_flow(member, &socket, source)
                            .unwrap_or_default(),
                    );
                }
                if let Some(flow) = flows[&source].upgrade()
                    && network.allows(flow.dialer, member)
                {
                    network.send(&flow.upstream, &buffer[..length], private);
                }
            }
        });
        Ok(())
    }

    /// Starts the thread that carries `member`'s replies to `source`. That thread owns the flow.
    fn open_flow(
        &self,
        member: usize,
        public: &Arc<UdpSocket>,
        source: SocketAddr,
    ) -> Option<Weak<Flow>> {
        let dialer = self.owner_of(source.port())?;
        let upstream = Arc::new(UdpSocket::bind("127.0.0.1:0").ok()?);
        upstream.set_read_timeout(Some(FLOW_TIMEOUT)).ok()?;
        let flow = Arc::new(Flow { dialer, upstream });
        let handle = Arc::downgrade(&flow);
        let (network, public) = (self.clone(), Arc::clone(public));
        thread::spawn(move || {
            let mut buffer = vec![0; DATAGRAM_BYTES];
            loop {
                match flow.upstream.recv(&mut buffer) {
                    Ok(length) if network.allows(member, dialer) => {
                        network.send(&public, &buffer[..length], source);
                    }
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => return,
                    Ok(_) | Err(_) => {}
                }
            }
        });
        Some(handle)
    }

    fn owner_of(&self, port: u16) -> Option<usize> {
        let suffix = format!(":{port:04X}");
        let socket = fs::read_to_string("/proc/net/udp")
            .ok()?
            .lines()
            .find_map(|line| {
                let fields: Vec<_> = line.split_whitespace().collect();
                let (address, inode) = (fields.get(1)?, fields.get(9)?);
                address
                    .ends_with(&suffix)
                    .then(|| format!("socket:[{inode}]"))
            })?;
        let processes = self.state().processes.clone();
        processes.into_iter().find_map(|(member, process)| {
            fs::read_dir(format!("/proc/{process}/fd"))
                .ok()?
                .filter_map(|file| fs::read_link(file.ok()?.path()).ok())
                .any(|link| link.as_os_str() == socket.as_str())
                .then_some(member)
        })
    }

    fn send(&self, socket: &Arc<UdpSocket>, bytes: &[u8], to: SocketAddr) {
        if self.delay.is_zero() {
            let _ = socket.send_to(bytes, to);
        } else {
            let _ = self.delayed.try_send(Delayed {
                due: Instant::now() + self.delay,
                socket: Arc::clone(socket),
                bytes: bytes.to_vec(),
                to,
            });
        }
    }

    fn allows(&self, from: usize, to: usize) -> bool {
        !self.state().blocked.contains(&(from, to))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("relays do not panic")
    }
}
