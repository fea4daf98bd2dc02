//! Tests of how quoratectl chooses between v2 and v3, and how each API shows the other's data.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;

use quorate_proto as pb;
use rustix::process::Signal;
use tokio::process::Command;

use super::{Ctl, Running, with_cluster, with_server};
use crate::support::cluster::Cluster;
use crate::support::ctl::output_of;
use crate::support::files::tls_fixture;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::check_refused;
use crate::support::programs::ctl_program;
use crate::support::v3::connect;
use crate::support::{assert_contains, exit};

#[tokio::test]
async fn the_flags_that_etcdctl_gained_after_3_5_work() {
    let (server, ctl) = with_server(&[]).await;
    for key in ["k/a", "k/b", "k/a"] {
        ctl.ok(&format!("put {key} 1")).await;
    }
    for (filter, key) in [
        ("--min-create-rev 3", "k/b"),
        ("--max-create-rev 2", "k/a"),
        ("--min-mod-rev 4", "k/a"),
        ("--max-mod-rev 3 --max-recv-bytes 99999999", "k/b"),
    ] {
        let keys = ctl.ok(&format!("get --prefix k/ {filter}")).await;
        assert_eq!(keys, format!("{key}\n1\n"), "{filter}");
    }
    assert_contains(&ctl.ok("member list --consistency s").await, ", started, ");

    let mirror = format!(
        "make-mirror --prefix k/ --dest-prefix to/ --rev 4 {}",
        ctl.0
    );
    let mirror = ctl.spawn(&mirror);
    let mut copies = ctl.spawn("watch --prefix to/ --rev 1");
    assert_eq!([copies.line().await, copies.line().await], ["PUT", "to/a"]);
    assert_eq!(ctl.ok("--api v3 get to/b").await, "");
    drop((mirror, copies));

    ctl.ok("user add root:pw").await;
    ctl.ok("--api v3 auth enable").await;
    let client = connect(server.address);
    let login = pb::AuthenticateRequest {
        name: "root".to_owned(),
        password: "pw".to_owned(),
    };
    let login = client.unary("/etcdserverpb.Auth/Authenticate", login).await;
    let pb::AuthenticateResponse { token, .. } = login.expect("a token");
    let put = format!("--auth-jwt-token {token} put a 1");
    ctl.ok(&put).await;
    ctl.fails(
        &format!("{put} --user root:pw"),
        exit::v3::BAD_ARGUMENTS,
        "choose one",
    )
    .await;
}

#[tokio::test]
async fn etcdctl_beside_etcdutl_needs_no_variable() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put /a 1").await;
    let scratch = Scratch::new();
    for (link, target) in [
        ("pair/etcdctl", ctl_program()),
        ("pair/etcdutl", ctl_program()),
        ("lone/etcdctl", ctl_program()),
        ("foreign/etcdctl", ctl_program()),
        ("foreign/etcdutl", "/bin/sh"),
        ("linked/etcdctl", "../pair/etcdctl"),
    ] {
        let link = scratch.join(link);
        fs::create_dir_all(link.parent().expect("a directory")).expect("created");
        symlink(target, link).expect("linked");
    }
    let run = async |line: &str, code| {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("ETCDCTL_ENDPOINTS", &ctl.0);
        shell.current_dir(scratch.join(".")).args(["-c", line]);
        Running::start(&mut shell).exits(code).await.stdout
    };
    for (program, expected) in [
        ("pair/etcdctl", "/a\n1\n"),
        ("PATH=$PWD/pair:$PWD/lone etcdctl", "/a\n1\n"),
        ("linked/etcdctl", "/a\n1\n"),
        ("ETCDCTL_API=2 pair/etcdctl", "1\n"),
        ("PATH=$PWD/lone:$PWD/pair etcdctl", "1\n"),
        ("foreign/etcdctl", "1\n"),
    ] {
        let output = run(&format!("{program} get /a"), 0).await;
        assert_eq!(output, expected, "{program}");
    }

    for (program, is_3_7) in [
        ("pair/etcdctl", true),
        ("lone/etcdctl", false),
        ("QUORATECTL_OUTPUT_VERSION=3.5 pair/etcdctl", false),
        ("QUORATECTL_OUTPUT_VERSION=3.7 lone/etcdctl", true),
    ] {
        for (arguments, addition) in [
            ("endpoint status -w table", "│ PERCENTAGE NOT IN USE │"),
            ("endpoint status -w fields", "DBSizeQuota"),
            ("endpoint hashkv", ", 2\n"),
            ("version", "version: 3.7.1\nAPI version: 3.7\nquorate: "),
        ] {
            let output = run(&format!("{program} {arguments}"), 0).await;
            assert_eq!(output.contains(addition), is_3_7, "{program}: {output}");
        }
    }
    run(
        "QUORATECTL_OUTPUT_VERSION=4 pair/etcdctl version",
        exit::FAILURE,
    )
    .await;

    run("pair/etcdctl snapshot save db", 0).await;
    let status = format!("snapshot status {}", scratch.join("db").display());
    assert_eq!(ctl.json(&status).await["format"], "etcd");
    for (arguments, code, expected) in [
        ("snapshot status db", 0, ", 2, 1, "),
        ("-w json snap stat db", 0, r#""revision":2,"#),
        ("--data-dir restored snapshot restore db", 0, "restored"),
        ("defrag --data-dir restored", 0, ""),
        ("defrag --data-dir pair", exit::v3::UNSUPPORTED, ""),
        ("hashkv db", 0, ", 2, 2\n"),
        ("hashkv --rev 3 db", exit::FAILURE, ""),
        ("hashkv restored", exit::v3::UNSUPPORTED, ""),
        ("migrate --data-dir restored", exit::v3::UNSUPPORTED, ""),
        ("backup --data-dir restored --backup-dir copy", 0, ""),
        (
            "check v2store --data-dir restored",
            exit::v3::UNSUPPORTED,
            "",
        ),
        ("completion bash", 0, "hashkv"),
        ("version", 0, "etcdutl version: 3.7.1\n"),
        ("get /a", exit::FAILURE, ""),
    ] {
        let output = run(&format!("pair/etcdutl {arguments}"), code).await;
        assert!(output.contains(expected), "{arguments}: {output}");
    }
}

#[tokio::test]
async fn shared_commands_use_v3_if_v2_is_off() {
    let (_server, ctl) = with_server(&["--enable-v2=false"]).await;
    ctl.ok("put a 1").await;
    assert_eq!(ctl.ok("get a").await, "a\n1\n");
    assert_eq!(ctl.ok("--no-sync get a").await, "a\n1\n");
    ctl.request_fails("ls", "--enable-v2=false").await;
    ctl.ok("bench --requests 1 --keys 1").await;
    assert!(ctl.ok("member list").await.contains("isLeader=true"));
    for change in [
        "user add root:secret",
        "role add app",
        "role grant-permission app read a",
        "auth enable",
    ] {
        ctl.ok(change).await;
    }
    ctl.rejects("get a", "user name is empty").await;
    let role = ctl.ok("-u root:secret role get app").await;
    assert_eq!(role, "Role app\nKV Read:\n\ta\nKV Write:\n");

    // The password is read once, although both clients need it.
    let script = format!("echo secret | \"$0\" --endpoints {} -u root get a", ctl.0);
    let mut shell = Command::new("sh");
    shell.env_clear().args(["-c", &script, ctl_program()]);
    assert_eq!(output_of(&mut shell).await, "Password: \na\n1\n");
}

#[tokio::test]
async fn tls_flags_imply_https_as_in_etcdctl_v3() {
    let flags = [
        "--listen-client-urls=https://127.0.0.1:0",
        &format!("--cert-file={}", tls_fixture("leaf")),
        &format!("--key-file={}", tls_fixture("leaf")),
    ];
    let server = TestServer::start(&flags).await;
    let ctl = Ctl(server.address.to_string());
    let members = ctl
        .ok(&format!("member list --cacert {}", tls_fixture("ca")))
        .await;
    assert!(members.contains(", started, "), "{members}");
    let untrusted = format!("put a 1 --cacert {}", tls_fixture("p521"));
    ctl.rejects(&untrusted, "pass that CA").await;
    ctl.ok("put a 1 --insecure-skip-tls-verify").await;
    let export = ctl
        .ok(&format!("export / --cacert {}", tls_fixture("ca")))
        .await;
    assert!(export.contains("\"a\""), "{export}");
}

#[tokio::test]
async fn v2_commands_do_not_change_bytes_silently() {
    let (_server, ctl) = with_server(&[]).await;
    let start = ctl.set("/start").await;
    for pair in [[&b"/value"[..], b"a\xff\xe2\x80b"], [b"/dir/\xfe", b"text"]] {
        let mut put = ctl.command("put");
        output_of(put.args(pair.map(OsStr::from_bytes))).await;
    }
    let output = ctl.command("get /value").output().await.expect("it runs");
    assert_eq!(output.stdout, b"a\xff\xe2\x80b\n");
    assert_eq!(output.stderr, b"");
    for lossy in [
        "-o json get /value",
        "ls /dir",
        "tree",
        &format!("watch /value --after-index {start}"),
    ] {
        ctl.warns(lossy, "not UTF-8").await;
    }
    ctl.ok("set /real \u{fffd}").await;
    for exact in ["-o json get /real", "ls"] {
        assert_eq!(ctl.exits(exact, 0).await.stderr, "");
    }
}

#[tokio::test]
async fn a_v2_role_shows_its_v3_ranges() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("role add app").await;
    ctl.ok("role grant app --read --path /v2/*").await;
    ctl.ok("role grant-permission app readwrite --prefix v3/")
        .await;
    let range = "[v3/, v30) (prefix v3/)";
    assert_eq!(
        ctl.ok("role get app").await,
        format!("Role: app\nKV Read:\n\t/v2/*\n\tv3: {range}\nKV Write:\n\tv3: {range}\n")
    );
    let roles = ctl.json("role list").await;
    assert_eq!(roles["roles"][0]["permissions"]["v3"]["write"][0], range);
}

#[tokio::test]
async fn help_and_completion_cover_both_apis() {
    for (arguments, expected) in [
        ("--help", ["updatedir", "compaction"]),
        ("-h", ["Common commands:\n  put ", "--endpoints"]),
        ("get --help", ["--quorum", "--from-key"]),
        ("--api v3 get --help", ["RANGE_END", "--cacert"]),
        (
            "completion bash",
            ["grant-permission", "--print-value-only"],
        ),
    ] {
        let mut command = Command::new(ctl_program());
        let text = output_of(command.env_clear().args(arguments.split(' '))).await;
        assert!(expected.iter().all(|it| text.contains(it)), "{text}");
    }
    for arguments in [&["--help"][..], &["help"], &[]] {
        let mut command = Command::new(ctl_program());
        command.env_clear().env("ETCDCTL_API", "3").args(arguments);
        let text = output_of(&mut command).await;
        for name in ["put", "status", "doctor", "undo", "backup"] {
            assert!(text.contains(&format!("\n  {name} ")), "{name}: {text}");
        }
    }
}

#[tokio::test]
async fn a_lock_has_one_holder_while_only_some_members_serve_v2() {
    let mut cluster = Cluster::start(2, &[]).await;
    cluster.stop(1).await;
    cluster.run_with(1, &["--enable-v2=false"]);
    cluster.wait_until_serving(1).await;
    let [with_v2, without_v2] = [0, 1].map(|it| Ctl::new(&[cluster.addresses()[it]]));
    let mut holder = without_v2.spawn("lock job");
    holder.line().await;
    assert_eq!(with_v2.ok("ls /_locks/job").await.lines().count(), 1);
}

#[tokio::test]
async fn auth_enable_leaves_v3_keys_to_guests_only_if_v2_is_selected() {
    let narrow = ["role add guest", "role grant guest --read --path /v2*"];
    let undo = "undo / --to 2 -y --settle=0s";
    let (save, from_file) = (
        "--api v2 snapshot save file",
        "undo / --from file -y --settle=0s",
    );
    let both = ["put /v3 secret", "set /v2 public"];
    // The name under which quoratectl runs, the commands before `auth enable`, the flags of `auth
    // enable`, and whether v2 clients without credentials may still read afterwards.
    for (program, before, selection, admits_guests) in [
        ("etcdctl", &both[..1], "", false),
        ("etcdctl", &both, "", false),
        ("quoratectl", &both, "", false),
        // The keys come later.
        ("etcdctl", &[], "", false),
        ("etcdctl", &both, " --api v2", true),
        ("etcdctl", &both[1..], "", true),
        ("etcdctl", &[both, narrow].concat(), "", true),
        ("quoratectl", &[], "", true),
        ("etcdctl", &["set /a/b 1", "rm -r /a", undo], "", true),
        (
            "etcdctl",
            &["set /a 1 --ttl 900", "set /a 2", undo],
            "",
            true,
        ),
        (
            "quoratectl",
            &["put /v3 secret", "del /v3", undo],
            "",
            false,
        ),
        // Neither the key's shape nor the API of the mistake says which API wrote it.
        ("quoratectl", &["put /v3 secret", "rm /v3", undo], "", false),
        (
            "quoratectl",
            &["put /v3 secret", "set /v3 x", undo],
            "",
            false,
        ),
        (
            "quoratectl",
            &["put /v3 secret", "rm /v3", undo],
            " --api v2",
            true,
        ),
        (
            "etcdctl",
            &["set /registry/a 1", "del /registry/a", undo],
            "",
            true,
        ),
        ("etcdctl", &["set /a 1", save, "rm /a", from_file], "", true),
        (
            "quoratectl",
            &["put /v3 secret", save, "rm /v3", from_file],
            "",
            false,
        ),
    ] {
        let (cluster, ctl) = with_cluster(1, &[]).await;
        let enable = format!("auth enable{selection}");
        for line in before.iter().chain(&["user add root:pw", &enable]) {
            let mut command = ctl.command(line);
            command.arg0(program).current_dir(cluster.path(""));
            output_of(&mut command).await;
        }
        let response = cluster.get(0, "/v2/keys/v2").await;
        let case = format!("{program} {before:?} {enable}");
        assert_eq!(response.status != 401, admits_guests, "{case}");
        ctl.ok("-u root:pw put /later secret").await;
    }
}

#[tokio::test]
async fn undo_does_not_guess_the_api_of_a_value_that_is_older_than_the_history() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("put /v3 secret").await;
    // Raising the index clears the history.
    let raised = cluster.put(0, "/admin/index", r#"{"index":100}"#).await;
    assert!(raised.status < 300, "{}", raised.body);
    ctl.ok("set /v2 public").await;
    let to = ctl.json("--api v3 get /v2").await["header"]["revision"].clone();
    ctl.ok("rm /v3").await;
    let undo = format!("undo / --to {to} -y --settle=0s");
    ctl.warns(&undo, "count as v3's").await;
    ctl.ok("user add root:pw").await;
    ctl.warns("auth enable", "v3 keys such as /v3").await;
}

#[tokio::test]
async fn auth_enable_needs_an_explicit_api_if_its_flags_are_v2_only() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put /v3 secret").await;
    ctl.ok("user add root:pw").await;
    ctl.rejects("--json auth enable", "--api v3").await;
    assert!(ctl.ok("auth status").await.contains("false"));
}

#[tokio::test]
async fn a_key_that_only_v3_has_is_found_unless_v2_is_selected() {
    let (_server, ctl) = with_server(&[]).await;
    for key in ["foo", "/a//b", "/dir/"] {
        ctl.ok(&format!("put {key} bar")).await;
        assert_eq!(ctl.ok(&format!("get {key}")).await, format!("{key}\nbar\n"));
    }
    assert_eq!(ctl.ok("get f g").await, "foo\nbar\n");
    ctl.request_fails("get missing", "Key not found").await;
    ctl.request_fails("--api v2 get foo", "Key not found").await;
    let index = ctl.set("/foo").await;
    assert_eq!(ctl.ok("get foo").await, ctl.ok("--api v2 get /foo").await);
    let watch = format!("watch foo --after-index {}", index - 1);
    ctl.warns(&watch, "ETCDCTL_API=3").await;
}

#[tokio::test]
async fn every_command_takes_the_connection_flags_and_variables_of_v3() {
    let mut cluster = Cluster::new(1, &["--auto-tls"]);
    let ctl = Ctl(cluster.addresses()[0].to_string());
    let urls = ["listen", "advertise"].map(|it| format!("--{it}-client-urls=https://{}", ctl.0));
    cluster.set_flags(0, urls.to_vec());
    cluster.run_until_logged(0, "ready to serve").await;
    let flags = "--insecure-skip-tls-verify --insecure-transport=false --keepalive-time=20s";
    for line in [
        "put /a 1",
        "status",
        "ls",
        "du",
        "history /",
        "bench --requests=1",
    ] {
        ctl.ok(&format!("{line} {flags}")).await;
        output_of(
            ctl.command(line)
                .env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true"),
        )
        .await;
    }
    assert_eq!(ctl.ok(&format!("get /a {flags}")).await, "/a\n1\n");
    ctl.fails(
        "status --insecure-transport=false",
        exit::NO_CONNECTION,
        "certificate",
    )
    .await;
}

#[tokio::test]
async fn the_backup_of_a_running_members_directory_restores() {
    let (mut cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("put foo bar").await;
    let (data, backup) = (cluster.data_dir(0).to_owned(), cluster.path("tonight"));
    let (from, to) = (data.display(), backup.display());
    ctl.ok(&format!("backup --data-dir {from} --backup-dir {to}"))
        .await;
    check_refused(&backup, &["--force-new-cluster"], &["snapshot restore"]);
    cluster.wipe(0);
    ctl.ok(&format!(
        "snapshot restore {to}/member/quorate.backup --data-dir {from}"
    ))
    .await;
    cluster.run_until_serving(0).await;
    assert_eq!(ctl.ok("get foo").await, "foo\nbar\n");
}

#[tokio::test]
async fn piped_output_keeps_unicode_spaces() {
    let (_server, ctl) = with_server(&[]).await;
    let name = "a\u{a0}b\u{3000}c";
    output_of(ctl.command("set").args([name, "1"])).await;
    for line in ["ls", "tree", "history /"] {
        assert_contains(&ctl.ok(line).await, name);
    }
}

#[tokio::test]
async fn dev_selects_v3_and_ends_with_its_endpoints() {
    let mut dev = Ctl(String::new()).spawn("dev --members 1 --port 0");
    while !dev.line().await.contains("is ready") {}
    assert_eq!(dev.line().await, "export ETCDCTL_API=3");
    assert_eq!(dev.line().await, "export QUORATECTL_STRICT_OUTPUT=true");
    let last = dev.line().await;
    let endpoints = last.strip_prefix("export ETCDCTL_ENDPOINTS=").expect(&last);
    Ctl(endpoints.to_owned()).ok("put foo bar").await;
    dev.signal(Signal::INT);
    assert_eq!(dev.exits(0).await.stdout, "");
}
