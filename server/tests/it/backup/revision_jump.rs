//! Tests of how far a restore and `--force-new-cluster` raise the revision, and of their warning.

use super::{Ctl, keys, on};
use crate::support::process::Process;
use crate::support::v3::{connect, get, put};

/// The flags, and the amount by which they raise the revision. `None` is the default amount.
const CASES: [(&[&str], Option<i64>); 3] = [
    (&[], None),
    (&["--bump-revision=0"], Some(0)),
    (&["--bump-revision=1000"], Some(1000)),
];

/// Checks that the revision rose by `bump` or, by default, beyond 32 bits, and that `output` warns
/// only of the latter. `before` is the revision of the last earlier write, which set `/a`.
async fn assert_jump(server: &Process, output: &str, before: i64, bump: Option<i64>) {
    let client = connect(server.address);
    assert_eq!(get(&client, "/a").await.expect("kept").mod_revision, before);
    let next = put(&client, "/b", "2").await;
    let warns = output.contains("32 bits") && output.contains("--bump-revision");
    assert_eq!(warns, bump.is_none(), "{output}");
    assert_eq!(i32::try_from(next).is_err(), warns);
    let index = keys(server.address, "GET", "/b").index();
    assert_eq!(i32::try_from(index).is_err(), warns);
    assert!(bump.is_none_or(|bump| next == before + bump + 1), "{next}");
}

#[tokio::test]
async fn a_restore_warns_of_a_jump_beyond_32_bits_and_can_make_a_smaller_one() {
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    let before = put(&connect(source.address), "/a", "1").await;
    ctl.run(&on(&source, "snapshot save backup"));
    for (number, (flags, bump)) in CASES.into_iter().enumerate() {
        let line = format!(
            "snapshot restore backup --data-dir={number} {}",
            flags.concat()
        );
        let (_, output) = ctl.run(line.trim_end());
        assert_jump(&ctl.serve(&number.to_string()), &output, before, bump).await;
    }
}

#[tokio::test]
async fn forcing_warns_of_a_jump_beyond_32_bits_and_can_make_a_smaller_one() {
    for (flags, bump) in CASES {
        let ctl = Ctl::new();
        let server = ctl.serve("data");
        let before = put(&connect(server.address), "/a", "1").await;
        drop(server);
        let flags = [flags, &["--force-new-cluster"]].concat();
        let (server, output) = Process::start_capturing_log(&ctl.path("data"), &flags);
        assert_jump(&server, &output, before, bump).await;
    }
}
