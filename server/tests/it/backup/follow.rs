//! Runs `import --from --follow`, and tests it with a source that loses its data.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{ChildStderr, Stdio};

use quorate_harness::Signal;

use super::{Ctl, on};
use crate::support::cluster::Cluster;
use crate::support::process::spawn;
use crate::support::v3::{connect, get, put};

pub(super) struct Importer {
    pub(super) process: quorate_harness::Process,
    stderr: Lines<BufReader<ChildStderr>>,
}

impl Importer {
    pub(super) fn start(ctl: &Ctl, line: &str) -> Self {
        let mut command = ctl.command(line);
        let mut child = spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()));
        let lines = BufReader::new(child.stderr.take().expect("its output")).lines();
        let mut importer = Self {
            process: child,
            stderr: lines,
        };
        importer.wait_for_log("Following changes");
        importer
    }

    pub(super) fn wait_for_log(&mut self, text: &str) {
        let mut output = Vec::new();
        for line in self.stderr.by_ref().map_while(Result::ok).take(100) {
            if line.contains(text) {
                return;
            }
            output.push(line);
        }
        panic!("expected {text:?}: {output:?}");
    }

    /// Sends SIGINT, on which the import copies the last changes and exits.
    pub(super) fn cut_over(mut self) {
        self.process.signal(Signal::INT).expect("a signal");
        let output: Vec<_> = self.stderr.by_ref().map_while(Result::ok).collect();
        assert!(
            self.process.wait().expect("it ends").success(),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn a_v2_source_that_went_back_to_an_empty_copy_does_not_empty_the_target() {
    let (ctl, mut source) = (Ctl::new(), Cluster::start(1, &[]).await);
    let (target, address) = (ctl.serve("target"), source.addresses()[0]);
    source.shut_down(0).await;
    source.save_data(0);
    source.run(0);
    source.leader().await;
    put(&connect(address), "/a", "only copy").await;
    let line = on(&target, &format!("import --from={address} --follow"));
    let mut importer = Importer::start(&ctl, &line);
    source.revert_data(0);
    source.run(0);
    source.leader().await;
    importer.process.signal(Signal::INT).expect("a signal");
    importer.wait_for_log("emptied or restored");
    assert!(!importer.process.wait().expect("it ends").success());
    assert!(get(&connect(target.address), "/a").await.is_some());
}
