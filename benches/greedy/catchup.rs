//! A follower receives a snapshot while the leader is under load.

use std::time::{Duration, Instant};

use quorate_benches::load::{self, summary};
use quorate_load::Api;
use tokio::time::sleep;

use super::Result;
use super::rig::{Measured, Rig};

const VALUE_BYTES: usize = 100;
const CLIENTS: usize = 64;

/// How long the load is measured after the snapshot.
const PHASE_SECONDS: f64 = 10.0;

/// The load during the catch-up runs at least this long, so that its p99 has enough samples.
const MEASUREMENT_MIN: Duration = Duration::from_secs(2);

/// The factor by which the p99 latency of puts may grow while the follower catches up.
const GROWTH_MAX: f64 = 2.0;

/// A follower has caught up when it is within this many entries of the leader.
const LAG_MAX: f64 = 2000.0;

const TIMEOUT: Duration = Duration::from_secs(300);

/// A follower is down while `keys` keys are written, and then restarts. Puts at a fixed rate are
/// measured during its catch-up, and afterwards for comparison.
///
/// The peak rate and the comparison need all members: two of them have CPU time to spare, so half
/// of their peak would saturate three even without a snapshot.
pub(crate) async fn run(rig: &mut Rig, keys: usize) -> Result<Measured> {
    let mut endless = load::puts(CLIENTS, keys, VALUE_BYTES);
    let mut limited = endless.clone();
    let rate = match rig.arguments.rate {
        Some(rate) => rate,
        // Half of the peak rate, which a short closed loop measures.
        None => {
            limited.requests = 20_000;
            rig.heavy_bystander(Api::V2, limited.clone()).wait()?.rate() / 2.0
        }
    };
    (endless.rate, limited.rate) = (Some(rate), Some(rate));
    #[expect(clippy::cast_possible_truncation, reason = "some ten thousands")]
    let requests = (rate * PHASE_SECONDS) as u64;
    limited.requests = requests;

    rig.follower().kill()?;
    load::fill(rig.leader().address, keys, VALUE_BYTES)?;
    let resident = rig.leader().reset_peak()? >> 20;
    let began = Instant::now();
    rig.follower().revive()?;
    let case = async {
        rig.await_catch_up(LAG_MAX, TIMEOUT)?;
        let took = began.elapsed();
        sleep(MEASUREMENT_MIN.saturating_sub(took)).await;
        Ok((format!("caught up after {took:.1?}"), ()))
    };
    let mut during = rig
        .measure_beside(rig.heavy_bystander(Api::V2, endless), case)
        .await?;
    let (puts, peak) = (summary(&during.puts), rig.leader().peak()? >> 20);
    during.outcome += &format!(": {puts}; leader resident {resident} MiB before, {peak} at most");
    rig.record(&during);

    let mut after = rig.measure_load("after", Api::V2, limited).await?;
    let growth = (during.puts.quantile(0.99)).div_duration_f64(after.puts.quantile(0.99));
    rig.require(growth <= GROWTH_MAX, "the 99th percentile grew too much");
    after.outcome += &format!(
        ": {}; the p99 was {growth:.2} times this during the catch-up; \
         leader resident {} MiB; follower resident {} MiB, {} at most",
        summary(&after.puts),
        rig.leader().resident()? >> 20,
        rig.follower().resident()? >> 20,
        rig.follower().peak()? >> 20,
    );
    Ok(after)
}
