//! Tests of `init` and `cert`. `tests/life` follows the manual with them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use quorate::config::{Invocation, parse};

use super::Ctl;
use crate::support::harness::Scratch;

#[tokio::test]
async fn keys_are_private_and_no_command_overwrites_one() {
    let (scratch, ctl) = (Scratch::new(), Ctl(String::new()));
    let root = scratch.join("cluster");
    let directory = root.display();
    let read = |name: &str| fs::read_to_string(root.join(name)).expect(name);
    ctl.rejects(&format!("init {directory} a=h b=h"), "share a port")
        .await;
    assert!(!root.exists());
    ctl.ok(&format!("init {directory} a=127.0.0.1 b=db.test"))
        .await;
    let names = [
        "ca/1/peer-ca.key",
        "a/peer.key",
        "b/server.key",
        "root/client.key",
    ];
    let (keys, certificate) = (names.map(read), read("a/peer.crt"));
    for name in names {
        let mode = root.join(name).metadata().expect(name).permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name}");
    }
    assert_eq!(fs::read_dir(root.join("a")).expect("a folder").count(), 8);

    ctl.ok(&format!("cert new-ca {directory}")).await;
    for (line, error) in [
        ("init DIR c=h", "not empty"),
        ("cert add DIR a=h", "already is a member"),
        ("cert add DIR root", "it exists"),
        ("cert renew DIR a typo", "no member or client"),
        ("cert drop-old-ca DIR", "still from the old CA"),
    ] {
        ctl.rejects(&line.replace("DIR", &directory.to_string()), error)
            .await;
    }
    assert_eq!(read("a/peer.crt"), certificate);
    ctl.ok(&format!("cert renew {directory}")).await;
    assert_ne!(read("a/peer.crt"), certificate);
    assert_eq!(names.map(read), keys);
    assert_eq!(
        ctl.ok(&format!("cert list {directory}"))
            .await
            .matches(" 364 ")
            .count(),
        5
    );

    // A service does not start in the member's folder.
    let flag = format!("--config-file={directory}/a/quorate.yaml");
    let Ok(Invocation::Serve(options)) = parse([flag.into()], []) else {
        panic!("the configuration is refused");
    };
    assert_eq!(options.warnings, [""; 0]);
    let trusted = options.client_tls.and_then(|it| it.trusted_ca);
    assert_eq!(trusted, Some(root.join("a/client-ca.crt")));
}
