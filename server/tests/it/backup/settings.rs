//! Tests that quoratectl refuses settings that are misspelled or ambiguous.

use std::fs;

use super::{Ctl, on};
use crate::support::assert_contains;

/// Runs a line, which may start with variables. Returns the exit code and standard error.
fn run(ctl: &Ctl, line: &str) -> (Option<i32>, String) {
    let words = Vec::from_iter(line.split(' '));
    let count = words
        .iter()
        .take_while(|it| it.starts_with(char::is_uppercase))
        .count();
    let variables = words[..count].iter().filter_map(|it| it.split_once('='));
    let mut command = ctl.command(&words[count..].join(" "));
    let output = command.envs(variables).output().expect("quoratectl runs");
    let stderr = String::from_utf8(output.stderr).expect("UTF-8");
    (output.status.code(), stderr)
}

fn assert_wrote_nothing(ctl: &Ctl) {
    assert_eq!(fs::read_dir(ctl.path("")).expect("a directory").count(), 0);
}

#[test]
fn a_backup_refuses_what_would_leave_it_local_unencrypted_or_short() {
    let ctl = Ctl::new();
    for (line, fix) in [
        (
            "QUORATECTL_BACKUP_RECIPIENTS=a backup full --to b",
            "_RECIPIENT?",
        ),
        (
            "QUORATECTL_BACKUP_RECIPIENTS=a backup run --to b",
            "_RECIPIENT?",
        ),
        (
            "QUORATE_BACKUP_RECIPIENT=a backup run --to b",
            "_RECIPIENT?",
        ),
        (
            "ETCDCTL_BACKUP_RETENTION=9d backup run --to b",
            "_RETENTION?",
        ),
        ("backup run --to b.s3.amazonaws.com/x", "s3://BUCKET"),
        ("QUORATECTL_ENDPONTS=a snapshot save b", "_ENDPOINTS?"),
        (
            "ETCDCTL_INSECURE_DISCOVERY=no backup list --from b",
            "or false",
        ),
        ("backup run --to user@nas:/path", "./"),
        ("backup full --to file://~/b", "absolute path"),
        (
            "AWS_ACCESS_KEY_ID=a backup run --to bucket/b",
            "s3://bucket/b",
        ),
        (
            "backup full --to /b --s3-endpoint http://127.0.0.1:1",
            "s3://",
        ),
        ("backup run --to b --retention 30", "30d"),
        ("backup run --to b --retention 6m", "186d"),
        ("backup run --to b --full-interval 6", "6h"),
    ] {
        let (code, stderr) = run(&ctl, line);
        assert_eq!(code, Some(1), "{line}: {stderr}");
        assert_contains(&stderr, fix);
    }
    assert_wrote_nothing(&ctl);
}

#[test]
fn a_dry_run_names_every_refusal_and_writes_nothing() {
    let ctl = Ctl::new();
    let (code, stderr) = run(
        &ctl,
        "QUORATECTL_BACKUP_RECIPIENTS=a QUORATECTL_BACKUP_TO=nas:b backup run --retention 7 \
         --full-interval 6 --recipient c --ca-file missing --dry-run",
    );
    assert_eq!(code, Some(1));
    for text in ["_RECIPIENTS", "nas:b", "7d", "6h", "age1", "missing"] {
        assert_contains(&stderr, text);
    }
    for line in [
        "QUORATECTL_STRICT_OUTPUT=true QUORATECTL_BIN=a ETCDCTL_BIN=a backup run --to b",
        "QUORATE_BACKUP_PORT=a QUORATECTL_BACKUP_SERVICE_HOST=a backup run --to b",
        "AWS_ACCESS_KEY_ID=a backup run --to ./b --retention 0",
        "AWS_CA_BUNDLE=a AWS_REGION=a backup run --to b",
        "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=a backup run --to s3://b/c --s3-endpoint \
         http://127.0.0.1:1",
    ] {
        let line = format!("{line} --endpoints 127.0.0.1:1 --dry-run");
        assert_eq!(run(&ctl, &line), (Some(0), String::new()), "{line}");
    }
    assert_wrote_nothing(&ctl);
}

#[test]
fn no_command_writes_a_local_file_in_place_of_a_remote_one() {
    let (ctl, elsewhere) = (Ctl::new(), Ctl::new());
    let server = elsewhere.serve("data");
    elsewhere.run(&on(&server, "--api=v2 snapshot save backup"));
    let backup = elsewhere.path("backup").display().to_string();
    for line in [
        "--api=v2 snapshot save",
        "--api=v3 snapshot save",
        "export / --to-file",
        "backup keygen",
        "backup --data-dir=data --backup-dir",
        &format!("snapshot convert {backup}"),
        &format!("snapshot restore {backup} --data-dir"),
    ] {
        for path in ["user@nas:backup", "s3://bucket/backup"] {
            let (code, stderr) = run(&ctl, &on(&server, &format!("{line} {path}")));
            assert!(code != Some(0) && stderr.contains("./"), "{line}: {stderr}");
        }
    }
    assert_wrote_nothing(&ctl);
    ctl.run(&on(&server, "snapshot save ./user@nas:backup"));
    // As in etcdctl, an unknown variable with its prefix does not stop a command.
    let line = format!("ETCDCTL_CA_CERT=a export / --endpoints={}", server.address);
    let (code, stderr) = run(&ctl, &line);
    assert!(code == Some(0) && stderr.contains("_CACERT?"), "{stderr}");
}
