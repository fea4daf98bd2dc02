//! A *contender* is a named cluster of one of the servers that the report compares. This module
//! starts it, sends load to it, and reads its resource use.

use std::io;
use std::path::Path;
use std::process::Command;

use quorate_benches::cluster::{Cluster, Site};
use quorate_benches::load::target;
use quorate_benches::server::Server;
use quorate_load::{Api, Generator, Plan, Target};

use crate::no_op;
use crate::sample::{Metric, Sample};
use crate::settings::Settings;

pub(crate) struct Contender {
    pub(crate) name: String,
    pub(crate) cluster: Cluster,
}

impl Contender {
    pub(crate) fn quorate(settings: &Settings, members: usize) -> io::Result<Self> {
        Self::start("quorate", &settings.quorate()?, members, &[])
    }

    pub(crate) fn etcd(program: &Path, members: usize) -> io::Result<Self> {
        let flags = ["--enable-v2=true", "--log-level=error"];
        Self::start(&etcd_name(program)?, program, members, &flags)
    }

    /// The server of `no_op.rs`, which is this program with a flag.
    pub(crate) fn no_op() -> io::Result<Self> {
        Self::start("no-op", &std::env::current_exe()?, 1, &[no_op::FLAG])
    }

    /// quorate and the etcd for v2 workloads, in that order.
    pub(crate) fn pair(settings: &Settings, members: usize) -> io::Result<[Self; 2]> {
        Ok([
            Self::quorate(settings, members)?,
            Self::etcd(&settings.etcd, members)?,
        ])
    }

    pub(crate) fn start(
        name: &str,
        program: &Path,
        members: usize,
        flags: &[&str],
    ) -> io::Result<Self> {
        Self::start_at(&Site::LOOPBACK, name, program, members, flags)
    }

    /// quorate and the etcd for v3 workloads, in that order.
    pub(crate) fn v3_pair(
        settings: &Settings,
        members: usize,
        site: &Site,
    ) -> io::Result<[Self; 2]> {
        let etcd = &settings.etcd3;
        let flags = [
            "--enable-v2=true",
            "--log-level=error",
            "--quota-backend-bytes=8589934592",
        ];
        Ok([
            Self::start_at(site, "quorate", &settings.quorate()?, members, &[])?,
            Self::start_at(site, &etcd_name(etcd)?, etcd, members, &flags)?,
        ])
    }

    /// The earlier quorate to compare with, if the settings name one.
    pub(crate) fn baseline(
        settings: &Settings,
        members: usize,
        site: &Site,
    ) -> io::Result<Option<Self>> {
        let start = |program| Self::start_at(site, &settings.baseline_name, program, members, &[]);
        settings.baseline.as_deref().map(start).transpose()
    }

    fn start_at(
        site: &Site,
        name: &str,
        program: &Path,
        members: usize,
        flags: &[&str],
    ) -> io::Result<Self> {
        let cluster = Cluster::at_site(site, program, &vec![flags; members]);
        Ok(Self {
            name: name.to_owned(),
            cluster: cluster.map_err(about(program.display()))?,
        })
    }

    pub(crate) fn generator(&self, api: Api) -> io::Result<Generator> {
        Generator::new(target(&[self.cluster.leader()?.address], api))
    }

    pub(crate) fn fill(&self, api: Api, plan: &Plan) -> io::Result<()> {
        self.generator(api)?.fill(plan).map_err(about(&self.name))
    }

    /// A follower, or the only member.
    pub(crate) fn follower(&self) -> io::Result<&Server> {
        let leader = self.cluster.leader()?;
        let mut members = self.cluster.members.iter();
        Ok(members
            .find(|it| it.address != leader.address)
            .unwrap_or(leader))
    }

    pub(crate) fn measure(&self, api: Api, plan: &Plan) -> io::Result<Sample> {
        self.measure_at(self.cluster.leader()?, api, plan)
    }

    pub(crate) fn measure_at(&self, member: &Server, api: Api, plan: &Plan) -> io::Result<Sample> {
        self.measure_target(target(&[member.address], api), plan)
    }

    /// Runs `plan`. Refused requests are logged and do not count; more than 1% of them is an error.
    pub(crate) fn measure_target(&self, target: Target, plan: &Plan) -> io::Result<Sample> {
        // The generator calls `read_cpu` twice: just before and just after the measurement.
        let mut cpu = Vec::new();
        let mut read_cpu = || cpu.push(self.cluster.processor_time());
        let generator = Generator::new(target)?;
        let report = generator.run_sampling(plan, &mut read_cpu);
        let report = report.map_err(about(&self.name))?;
        if let Err(error) = report.check().map_err(about(&self.name)) {
            if report.refused * 100 > report.service_time.len() {
                return Err(error);
            }
            println!("warning: {error}");
        }
        let cpu = cpu.into_iter().collect::<io::Result<Vec<_>>>()?;
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|at| report.quantile(at).as_secs_f64());
        let cpu = (cpu[1] - cpu[0]).as_secs_f64() / report.succeeded as f64;
        Ok(self.logged(Sample {
            rate: report.rate(),
            p50,
            p99,
            p999,
            cpu,
        }))
    }

    pub(crate) fn logged(&self, sample: Sample) -> Sample {
        let figures = [
            Metric::Rate,
            Metric::P50,
            Metric::P99,
            Metric::P999,
            Metric::Cpu,
        ]
        .map(|metric| format!("{} {:>9}", metric.name(), metric.text(&sample)));
        println!("  {:12} {}", self.name, figures.join("  "));
        sample
    }

    /// The sum of a memory figure over all members, in MiB.
    pub(crate) fn memory(&self, bytes: fn(&Server) -> io::Result<u64>) -> io::Result<f64> {
        let total: io::Result<u64> = self.cluster.members.iter().map(bytes).sum();
        Ok(total? as f64 / f64::from(1 << 20))
    }
}

/// The name with the version, such as `etcd 3.4.23`.
pub(crate) fn etcd_name(program: &Path) -> io::Result<String> {
    let output = Command::new(program)
        .arg("--version")
        .output()
        .map_err(about(program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .lines()
        .next()
        .unwrap_or("etcd")
        .replace(" Version:", ""))
}

pub(crate) fn about(subject: impl std::fmt::Display) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{subject}: {error}"))
}
