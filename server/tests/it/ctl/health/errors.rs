//! Provokes errors, follows the advice in their messages, and checks the data and the clients.

use std::fs;

use super::Lab;

/// A mistake, the advice that it must print, and the commands that the advice stands for.
struct Row {
    before: &'static [&'static str],
    mistake: &'static str,
    advice: &'static str,
    then: &'static [&'static str],
}

/// The rows run in order on one cluster. `@name` is a file, `>name` saves the output in one, and
/// `<name` is its text. After each row, the data must be back, and clients must be served.
const ROWS: &[Row] = &[
    Row {
        before: &[],
        mistake: "backup",
        advice: "use `quoratectl snapshot save FILE`",
        then: &["snapshot save @saved", "snapshot status @saved"],
    },
    Row {
        before: &[],
        mistake: "snapshot restore @saved --data-dir @m0",
        advice: "choose a new --data-dir",
        then: &[
            "snapshot restore @saved --data-dir @new",
            "snapshot save --data-dir @new @copy",
        ],
    },
    Row {
        before: &["export / >json", "rm /data"],
        mistake: "snapshot restore @json --data-dir @unused",
        advice: "for JSON, use `quoratectl import`",
        then: &["import @json"],
    },
    Row {
        before: &["set /data wrong"],
        mistake: "import @json",
        advice: "pass --overwrite",
        then: &["import @json --overwrite"],
    },
    Row {
        before: &["rm /data"],
        mistake: "undo /data --to 2020-01-01T00:00:00Z -y",
        advice: "use --from with a backup",
        then: &["undo /data --from @copy -y --settle=0s"],
    },
    Row {
        before: &[
            "backup keygen @key >public",
            "backup full --to @secret --recipient <public",
        ],
        mistake: "backup full --to @secret",
        advice: "pass its public key with --recipient",
        then: &["backup full --to @secret --recipient <public"],
    },
    Row {
        before: &["rm /data"],
        mistake: "backup extract @extracted --from @secret --at latest",
        advice: "pass the private key with --identity FILE",
        then: &[
            "backup extract @extracted --from @secret --at latest --identity @key",
            "undo /data --from @extracted -y --settle=0s",
        ],
    },
    Row {
        before: &["put /v3 secret", "user add root:pw"],
        mistake: "--json auth enable",
        advice: "--api v2 to admit them",
        then: &["auth enable --api v2"],
    },
];

impl Lab {
    /// Runs a line of [`ROWS`], and returns its standard error if it fails.
    async fn run_row(&self, line: &str) -> Result<(), String> {
        let (line, output) = line.split_once(" >").unwrap_or((line, "output"));
        let expand = |word: &str| match word.split_at(1) {
            ("@", name) => self.path(name),
            ("<", name) => fs::read_to_string(self.path(name)).expect("saved output"),
            _ => word.to_owned(),
        };
        let words: Vec<_> = line
            .split(' ')
            .map(|it| expand(it).trim().to_owned())
            .collect();
        let finished = self.ctl_at(&self.endpoints, &words.join(" ")).await;
        fs::write(self.path(output), finished.stdout).expect("a file");
        (finished.code == Some(0))
            .then_some(())
            .ok_or(finished.stderr)
    }

    /// Starts a member, which must exit and print `advice`.
    async fn expect_refusal(&mut self, member: usize, flags: &[&str], advice: &str) {
        let since = self.cluster.log(member).len();
        self.run(member, flags);
        assert_eq!(self.cluster.wait_for_exit(member).await, Some(1));
        self.running.remove(&member);
        let log = &self.cluster.log(member)[since..];
        assert!(log.contains(advice), "no {advice:?} in {log}");
    }
}

#[tokio::test]
#[ignore = "the gate `health` runs it"]
async fn the_advice_of_quoratectl_works() {
    let lab = Lab::start(1, &["access", "backup"]).await;
    for row in ROWS {
        for line in row.before {
            assert_eq!(lab.run_row(line).await, Ok(()), "{line}");
        }
        let error = lab.run_row(row.mistake).await.expect_err(row.mistake);
        assert!(error.contains(row.advice), "{}: {error}", row.mistake);
        for line in row.then {
            assert_eq!(lab.run_row(line).await, Ok(()), "{line}");
        }
        assert_eq!(
            lab.measure_service().await,
            super::Service::Full,
            "{}",
            row.mistake
        );
    }
}

#[tokio::test]
#[ignore = "the gate `health` runs it"]
async fn the_advice_of_a_member_that_cannot_start_works() {
    const JOIN: &str = "--initial-cluster-state=existing";
    const ADD_AGAIN: &str = "remove this member and add it again with an empty directory";

    let mut lab = Lab::start(3, &["access", "backup"]).await;
    let wal_dir = format!("--wal-dir={}", lab.path("disk"));
    let add = format!("member add m2 {}", lab.cluster.peer_url(2));
    lab.expect("healthy").await;
    // What is lost, and the advice.
    for (lost, advice) in [
        (
            "m2",
            "Run `member remove` for the old m2, then `member add`",
        ),
        ("disk", ADD_AGAIN),
        ("m2/wal", ADD_AGAIN),
    ] {
        lab.stop(2).await;
        fs::remove_dir_all(lab.path(lost)).expect("a directory");
        lab.expect_refusal(2, &[], advice).await;
        lab.ok("member remove m2").await;
        fs::remove_dir_all(lab.cluster.data_dir(2)).expect("a data directory");
        lab.expect_refusal(2, &[JOIN], "run `member add` first")
            .await;
        lab.ok(&add).await;
        lab.run(2, &[JOIN, &wal_dir]);
        lab.expect("healthy").await;
    }

    lab.stop(2).await;
    fs::rename(lab.path("disk"), lab.path("mount")).expect("a directory");
    lab.expect_refusal(
        2,
        &[&wal_dir],
        "--wal-dir names the directory that holds it",
    )
    .await;
    lab.run(2, &[&format!("--wal-dir={}", lab.path("mount"))]);
    lab.expect("healthy").await;

    let refusal = lab
        .run_row("member replace m2")
        .await
        .expect_err("it is healthy");
    assert!(refusal.contains("use --force"), "{refusal}");
    lab.ok("member replace m2 --force").await;
    lab.destroy(2);
    lab.run(2, &[JOIN]);
    lab.expect("healthy").await;
}
