//! A network link with latency and loss, for kernels without netem.
//!
//! Packets for [`FAR`] leave through a TUN device. After the delay they come back with their two
//! addresses exchanged, and so reach a listener on [`NEAR`]. TCP and QUIC both see the whole
//! round trip, unlike with a relay.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use tun_tap::{Iface, Mode};

/// Addresses from the range that is reserved for benchmarks.
pub(crate) const NEAR: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
pub(crate) const FAR: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);

const PACKET_BYTES_MAX: usize = 1500;
const PACKETS_MAX: usize = 32_000;

/// The link exists until the process ends.
pub(crate) struct Link {
    one_way_micros: Arc<AtomicU64>,
    loss_percent: Arc<AtomicU64>,
}

impl Link {
    /// Creates the device. The process must be in a network namespace of its own.
    pub(crate) fn new() -> io::Result<Self> {
        let device = Arc::new(Iface::without_packet_info("link0", Mode::Tun)?);
        ip("link set lo up")?;
        ip(&format!("address add {NEAR}/24 dev link0"))?;
        ip(&format!("link set link0 txqueuelen {PACKETS_MAX} up"))?;
        let one_way_micros = Arc::<AtomicU64>::default();
        let loss_percent = Arc::<AtomicU64>::default();
        let loss = Arc::clone(&loss_percent);
        let (sender, in_transit) = mpsc::sync_channel(PACKETS_MAX);
        let (reader, delay) = (Arc::clone(&device), Arc::clone(&one_way_micros));
        thread::spawn(move || {
            let mut buffer = [0; PACKET_BYTES_MAX];
            while let Ok(length) = reader.recv(&mut buffer) {
                // Each `RandomState` has different keys, so this hash is a random number.
                let is_lost = RandomState::new().hash_one(0) % 100 < loss.load(Ordering::Relaxed);
                let is_ipv4 = length >= 20 && buffer[0] >> 4 == 4;
                if !is_lost && is_ipv4 {
                    // Exchanges source and destination. The checksums are sums, so they stay valid.
                    buffer[12..20].rotate_left(4);
                    let delay = Duration::from_micros(delay.load(Ordering::Relaxed));
                    let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
                }
            }
        });
        thread::spawn(move || {
            for (due, packet) in in_transit {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A packet that the kernel refuses is lost, as on a real link.
                let _ = device.send(&packet);
            }
        });
        Ok(Self {
            one_way_micros,
            loss_percent,
        })
    }

    /// Selects the algorithm of new TCP connections over the link; `None` is the system's default.
    /// It uses a route, since a namespace's sysctl accepts only those that the host allows.
    pub(crate) fn set_congestion_control(&self, algorithm: Option<&str>) -> io::Result<()> {
        let option = algorithm.map_or_else(String::new, |it| format!(" congctl {it}"));
        ip(&format!(
            "route replace {FAR} dev link0{}",
            option.to_lowercase()
        ))
    }

    pub(crate) fn set_loss(&self, percent: u64) {
        self.loss_percent.store(percent, Ordering::Relaxed);
    }

    pub(crate) fn set_round_trip(&self, millis: u64) {
        self.one_way_micros
            .store(millis * 1000 / 2, Ordering::Relaxed);
    }
}

fn ip(arguments: &str) -> io::Result<()> {
    match Command::new("ip")
        .args(arguments.split(' '))
        .status()?
        .success()
    {
        true => Ok(()),
        false => Err(io::Error::other(format!("`ip {arguments}` failed"))),
    }
}
