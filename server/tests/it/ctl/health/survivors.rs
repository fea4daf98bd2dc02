//! Follows the runbook for a lost majority after random crashes, stops and restarts. The forced
//! cluster must have every acknowledged write that is on a survivor's disk.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use quorate_health::findings::Advice;
use serde_json::Value;

use super::{Findings, Lab};
use crate::support::cluster::Cluster;
use crate::support::wait::unless_unavailable;

const SIZE: usize = 5;

/// One cluster of five, which is written to, loses its majority and is recovered.
struct Trial {
    lab: Lab,
    /// The values that were acknowledged, each under a key of its own.
    written: Vec<String>,
}

impl Trial {
    async fn start() -> Self {
        let mut lab = Lab::new(Cluster::new(SIZE, &[]), &[]);
        (0..SIZE).for_each(|member| lab.run(member, &[]));
        lab.cluster.leader().await;
        let written = Vec::new();
        Self { lab, written }
    }

    async fn write(&mut self, count: usize) {
        let cluster = &self.lab.cluster;
        for _ in 0..count {
            let value = format!("written-{:04}", self.written.len());
            let (target, form) = (format!("/v2/keys/{value}"), format!("value={value}"));
            let put = || async {
                let reply = cluster.put(cluster.leader().await, &target, &form);
                unless_unavailable(reply.await)
            };
            assert!(cluster.until("a write", put).await.is_done());
            self.written.push(value);
        }
    }

    /// The acknowledged values in a snapshot of `member`. `source` is appended to `snapshot save`:
    /// it is empty for a running member, and ` --data-dir DIR` for a stopped one.
    async fn values(&self, member: usize, source: &str) -> BTreeSet<&String> {
        let file = self.lab.path("values");
        let line = format!("--no-sync snapshot save {file}{source}");
        let saved = self.lab.ctl_at(&[member], &line).await;
        assert_eq!(saved.code, Some(0), "{saved:?}");
        let bytes = fs::read(file).expect("a backup");
        let text = String::from_utf8_lossy(&bytes);
        self.written
            .iter()
            .filter(|it| text.contains(*it))
            .collect()
    }

    /// Kills all members, restarts `survivors`, and forces a new cluster from the one that `doctor`
    /// recommends. Checks that no write of either is lost, and returns whether their writes
    /// differed.
    async fn recover(mut self, survivors: [usize; 2]) -> bool {
        for member in self.lab.running.clone() {
            self.lab.kill(member);
        }
        let mut held = Vec::new();
        for member in survivors {
            let source = format!(
                " --data-dir {}",
                self.lab.cluster.data_dir(member).display()
            );
            let values = self.values(member, &source).await;
            held.push(BTreeSet::from_iter(values.into_iter().cloned()));
        }
        let mut ids = Vec::new();
        for member in survivors {
            self.lab.run(member, &[]);
        }
        for member in survivors {
            ids.push(self.lab.cluster.raft_field(member, "id").await);
        }

        let lab = &self.lab;
        let doctor = lab.ctl_at(&lab.endpoints, "--json doctor").await;
        let findings = Findings::of(&serde_json::from_str(&doctor.stdout).expect("JSON"));
        let id = Value::from(findings.with(Advice::ForceSurvivor).member.clone());
        let chosen = survivors[ids.iter().position(|it| *it == id).expect("a survivor")];
        for member in survivors {
            self.lab.stop(member).await;
        }
        self.lab.run(chosen, &["--force-new-cluster"]);
        self.lab.cluster.leader().await;

        let kept = self.values(chosen, "").await;
        let lost: Vec<_> = held
            .iter()
            .flatten()
            .filter(|it| !kept.contains(it))
            .collect();
        assert!(lost.is_empty() && !kept.is_empty(), "{lost:?}\n{doctor:?}");
        held[0] != held[1]
    }
}

#[tokio::test]
async fn a_crashed_survivor_outranks_one_that_has_applied_more() {
    let mut trial = Trial::start().await;
    trial.write(1).await;
    trial.lab.cluster.wait_for_agreement().await;
    trial.lab.stop(0).await;
    trial.lab.kill(2);
    // Member 1 is now part of every quorum.
    trial.write(20).await;
    assert!(trial.recover([0, 1]).await);
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn random_trials_keep_every_write_that_a_survivor_has() {
    let mut differing = 0;
    for seed in 0..20_u64 {
        let mut hasher = DefaultHasher::new();
        let mut random_below = |limit: usize| {
            seed.hash(&mut hasher);
            usize::try_from(hasher.finish() % limit as u64).expect("a small number")
        };
        let mut trial = Trial::start().await;
        trial.write(1).await;
        trial.lab.cluster.wait_for_agreement().await;
        for _ in 0..6 {
            let (member, lab) = (random_below(SIZE), &mut trial.lab);
            if !lab.running.contains(&member) {
                lab.run(member, &[]);
                lab.cluster.wait_until_serving(member).await;
            } else if lab.running.len() > 3 && random_below(2) == 0 {
                lab.kill(member);
            } else if lab.running.len() > 3 {
                lab.stop(member).await;
            }
            trial.write(1 + random_below(10)).await;
        }
        let first = random_below(SIZE);
        let survivors = [first, (first + 1 + random_below(SIZE - 1)) % SIZE];
        differing += u32::from(trial.recover(survivors).await);
    }
    assert!(differing >= 5, "only {differing} trials had a choice");
}
