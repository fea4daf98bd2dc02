//! Backup destinations (a directory and an S3 server) that a test can make unavailable and restore.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use quorate_harness::{Process, Wait};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::json;

use crate::support::backup::CREDENTIALS;
use crate::support::blocking;
use crate::support::client::Response;
use crate::support::cluster::free_port;

pub(super) trait Store {
    /// The URL, followed by any flags that it needs.
    fn url(&self) -> String;
    fn kill(&mut self);
    fn restart(&mut self);
}

pub(super) struct Directory(PathBuf);

impl Store for Directory {
    fn url(&self) -> String {
        format!("file://{}", self.0.join("archive").display())
    }

    /// Swaps the directory with a file in one step, so that the backup cannot create a new one.
    fn kill(&mut self) {
        let (archive, other) = (self.0.join("archive"), self.0.join("other"));
        renameat_with(CWD, archive, CWD, other, RenameFlags::EXCHANGE).expect("swapped");
    }

    /// Swaps the two back.
    fn restart(&mut self) {
        self.kill();
    }
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        fs::create_dir_all(path.join("archive")).expect("a directory");
        fs::write(path.join("other"), "").expect("a file");
        Self(path)
    }
}

/// The S3 server of the `weed` program on `PATH`, on loopback.
pub(super) struct Seaweed {
    directory: PathBuf,
    /// For the master, the volume server, the filer and S3, each with HTTP and gRPC.
    ports: [[SocketAddr; 2]; 4],
    process: Option<Process>,
}

impl Seaweed {
    pub(super) fn start(directory: PathBuf) -> Self {
        fs::create_dir_all(&directory).expect("a directory");
        let keys = json!({"accessKey": CREDENTIALS[0].1, "secretKey": CREDENTIALS[1].1});
        let actions = ["Admin", "Read", "Write", "List"];
        let user = json!({"name": "test", "credentials": [keys], "actions": actions});
        let config = json!({ "identities": [user] }).to_string();
        fs::write(directory.join("s3.json"), config).expect("written");
        let mut store = Self {
            directory,
            ports: [(); 4].map(|()| [free_port(), free_port()]),
            process: None,
        };
        store.restart();
        // A bucket is a directory of the filer.
        let [_, _, [filer, _], _] = store.ports;
        let create = || blocking::ask(filer, "PUT", "/buckets/backups/created", "");
        let is_created = || create().ok().filter(Response::is_done);
        let wait = Wait::up_to(Duration::from_secs(120)).every(Duration::from_millis(100));
        if let Err(error) = wait.blocking("SeaweedFS starts", is_created) {
            let log = fs::read_to_string(store.directory.join("log"));
            panic!("{error}\n{}", log.expect("a log"));
        }
        store
    }
}

impl Store for Seaweed {
    fn url(&self) -> String {
        let [.., [address, _]] = self.ports;
        format!("s3://backups/some/prefix --s3-endpoint=http://{address}")
    }

    fn kill(&mut self) {
        self.process = None;
    }

    fn restart(&mut self) {
        let mut command = Command::new("weed");
        let flags = "-logtostderr server -s3 -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 \
            -master.telemetry=false -master.peers=none -master.volumeSizeLimitMB=64 \
            -volume.max=100 -volume.minFreeSpace=0 -s3.config=s3.json -s3.port.iceberg=0 \
            -filer.localSocket=filer.sock -s3.localSocket=s3.sock";
        command.args(flags.split(' '));
        for (name, [http, grpc]) in ["master", "volume", "filer", "s3"].iter().zip(self.ports) {
            command.arg(format!("-{name}.port={}", http.port()));
            command.arg(format!("-{name}.port.grpc={}", grpc.port()));
        }
        let log = File::create(self.directory.join("log")).expect("a log");
        command
            .env_clear()
            .envs(std::env::var("PATH").map(|path| ("PATH", path)));
        command.current_dir(&self.directory);
        command.stdout(log.try_clone().expect("a log")).stderr(log);
        self.process = Some(Process::spawn(&mut command).expect("weed is on PATH"));
    }
}
