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
async fn etcds_names_print_as_its_tools_do() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put /a 1").await;
    let scratch = Scratch::new();
    fs::create_dir(scratch.join("bin")).expect("created");
    for name in ["quoratectl", "etcdctl", "etcdutl"] {
        symlink(ctl_program(), scratch.join("bin").join(name)).expect("linked");
    }
    let run = async |line: &str, code| {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("ETCDCTL_ENDPOINTS", &ctl.0);
        shell.current_dir(scratch.join(".")).args(["-c", line]);
        Running::start(&mut shell).exits(code).await.stdout
    };
    for (program, is_3_7) in [
        ("bin/etcdctl", true),
        ("bin/quoratectl", false),
        ("QUORATECTL_OUTPUT_VERSION=3.5 bin/etcdctl", false),
        ("QUORATECTL_OUTPUT_VERSION=3.7 bin/quoratectl", true),
    ] {
        for (arguments, addition) in [
            ("endpoint status -w table", "│ PERCENTAGE NOT IN USE │"),
            ("endpoint status -w fields", "DBSizeQuota"),
            ("endpoint hashkv", ", 2\n"),
            ("version", "API version: 3.7\n"),
        ] {
            let output = run(&format!("{program} {arguments}"), 0).await;
            assert_eq!(output.contains(addition), is_3_7, "{program}: {output}");
        }
    }
    run(
        "QUORATECTL_OUTPUT_VERSION=4 bin/etcdctl version",
        exit::FAILURE,
    )
    .await;

    run("bin/etcdctl snapshot save db", 0).await;
    let status = format!("snapshot status {}", scratch.join("db").display());
    assert_eq!(ctl.json(&status).await["format"], "etcd");
    for (arguments, code, expected) in [
        ("snapshot status db", 0, ", 2, 1, "),
        ("-w json snap stat db", 0, r#""revision":2,"#),
        ("--data-dir restored snapshot restore db", 0, "restored"),
        ("defrag --data-dir restored", 0, ""),
        ("defrag --data-dir bin", exit::v3::UNSUPPORTED, ""),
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
        ("snapshot status db --json", 0, r#""revision":2,"#),
        ("version", 0, "etcdutl version: 3.7.1\n"),
        ("get /a", exit::FAILURE, ""),
    ] {
        let output = run(&format!("bin/etcdutl {arguments}"), code).await;
        assert!(output.contains(expected), "{arguments}: {output}");
    }
}

#[tokio::test]
async fn shared_commands_work_if_v2_is_off() {
    let (_server, ctl) = with_server(&["--enable-v2=false"]).await;
    ctl.ok("put a 1").await;
    assert_eq!(ctl.ok("get a").await, "a\n1\n");
    assert_eq!(ctl.ok("--no-sync get a").await, "a\n1\n");
    ctl.request_fails("ls", "--enable-v2=false").await;
    ctl.ok("bench --requests 1 --keys 1").await;
    assert_contains(&ctl.ok("--api v2 member list").await, "isLeader=true");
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
    let output = ctl
        .command("--api v2 get /value")
        .output()
        .await
        .expect("it runs");
    assert_eq!(output.stdout, b"a\xff\xe2\x80b\n");
    assert_eq!(output.stderr, b"");
    for lossy in [
        "--api v2 -o json get /value",
        "ls /dir",
        "--api v2 tree",
        &format!("--api v2 watch /value --after-index {start}"),
    ] {
        ctl.warns(lossy, "not UTF-8").await;
    }
    ctl.ok("set /real \u{fffd}").await;
    for exact in ["--api v2 -o json get /real", "ls"] {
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
        ctl.ok("--api v2 role get app").await,
        format!("Role: app\nKV Read:\n\t/v2/*\n\tv3: {range}\nKV Write:\n\tv3: {range}\n")
    );
    let roles = ctl.json("--api v2 role list").await;
    assert_eq!(roles["roles"][0]["permissions"]["v3"]["write"][0], range);
}

#[tokio::test]
async fn help_and_completion_cover_both_apis() {
    for (arguments, expected) in [
        ("--help", ["updatedir", "compaction"]),
        ("-h", ["Common commands:\n  put ", "--endpoints"]),
        ("get --help", ["RANGE_END", "--api v2 get --help"]),
        ("--api v2 get --help", ["--quorum", "--api v3 get --help"]),
        ("help member", ["replace", "promote"]),
        ("user --help", ["  grant ", "grant-role"]),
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
async fn the_flag_selects_the_api_or_else_the_variable_or_else_v3() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("put a 1").await;
    ctl.ok("put /a 2").await;
    for program in ["quoratectl", "etcdctl"] {
        let start = |variable: &str, line: &str| {
            Running::start(ctl.command(line).arg0(program).env("ETCDCTL_API", variable))
        };
        for (variable, line, expected) in [
            ("", "get a", "a\n1\n"),
            ("3", "get a", "a\n1\n"),
            ("2", "get a", "2\n"),
            ("2", "get a --api v3", "a\n1\n"),
            ("3", "--api=v2 get a", "2\n"),
            ("", "get a --json", r#""value":"MQ==""#),
            ("3", "-o json get a", r#""value":"MQ==""#),
            ("2", "get a -w json", r#""value":"2""#),
            ("", "member list", ", started, "),
            ("2", "member list", "isLeader=true"),
            ("", "--version", "API version: 3."),
            ("2", "--version", "API version: 2"),
        ] {
            assert_contains(&start(variable, line).exits(0).await.stdout, expected);
        }
        // Only one API has each of these.
        for variable in ["", "2", "3"] {
            for line in [
                "set /b 1",
                "ls",
                "rm /b",
                "put b 1",
                "del b",
                "role add r",
                "role grant r --read --path /a",
                "role grant-permission r read a",
                "role remove r",
                "auth status",
                "cluster-health",
            ] {
                start(variable, line).exits(0).await;
            }
        }
        for (variable, line, message) in [
            ("", "get a --quorum", "needs --api v2"),
            ("2", "get a --prefix", "needs --api v3"),
            ("", "stauts", "'status'"),
            ("4", "get a", "use 2 or 3"),
        ] {
            start(variable, line).fails(exit::FAILURE, message).await;
        }
    }
}

#[tokio::test]
async fn auth_enable_refuses_guests_whatever_the_name_and_output_flags() {
    for (program, flags) in [
        ("quoratectl", ""),
        ("quoratectl", " --json"),
        ("quoratectl", " -o json"),
        ("etcdctl", ""),
    ] {
        let (cluster, ctl) = with_cluster(1, &[]).await;
        for line in ["user add root:pw", &format!("auth enable{flags}")] {
            output_of(ctl.command(line).arg0(program)).await;
        }
        ctl.ok("-u root:pw put /registry/a secret").await;
        let response = cluster.get(0, "/v2/keys/registry/a").await;
        assert_eq!(response.status, 401, "{program}{flags}");
        assert_eq!(ctl.ok("-u root:pw role list").await, "root\n");
    }
}

#[tokio::test]
async fn the_format_of_a_snapshot_follows_its_flag_or_variable_or_the_programs_name() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    let file = cluster.path("file").display().to_string();
    let status = format!("snapshot status {file}");
    for (program, variable, flags, expected) in [
        ("quoratectl", "", "--api v3", "quorate"),
        ("quoratectl", "", "-w json", "quorate"),
        ("quoratectl", "etcd", "--json", "etcd"),
        ("quoratectl", "quorate", "--format etcd", "etcd"),
        ("etcdctl", "", "--json", "etcd"),
        ("etcdctl", "", "--api v2", "etcd"),
        ("etcdctl", "quorate", "-w json", "quorate"),
        ("etcdctl", "etcd", "--format quorate", "quorate"),
    ] {
        for destination in [&*file, "-"] {
            let mut save = ctl.command(&format!("snapshot save {destination} {flags}"));
            save.arg0(program)
                .env("QUORATECTL_SNAPSHOT_FORMAT", variable);
            let output = save.output().await.expect("it runs");
            assert!(output.status.success(), "{output:?}");
            if destination == "-" {
                fs::write(&file, output.stdout).expect("written");
            }
            assert_eq!(ctl.json(&status).await["format"], expected, "{save:?}");
        }
    }

    let (_server, ctl) = with_server(&["--snapshot-format=quorate"]).await;
    let save = format!("snapshot save --format etcd {file}");
    ctl.fails(&save, exit::v3::INTERRUPTED, "--snapshot-format")
        .await;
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
}

#[tokio::test]
async fn a_miss_names_the_key_that_v2_has_written() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("set foo x").await;
    for (line, stdout) in [("get foo", ""), ("get f --prefix", ""), ("del foo", "0\n")] {
        let finished = ctl.exits(line, 0).await;
        assert_eq!(finished.stdout, stdout);
        assert_contains(&finished.stderr, "/foo exists");
    }
    ctl.ok("put foo y").await;
    for line in ["get foo", "get /foo", "get missing"] {
        assert_eq!(ctl.exits(line, 0).await.stderr, "", "{line}");
    }
}

#[tokio::test]
async fn the_env_file_of_an_earlier_init_causes_no_warning() {
    let (_server, ctl) = with_server(&[]).await;
    let mut command = ctl.command("put a 1");
    command.envs([("ETCDCTL_API", "3"), ("QUORATECTL_STRICT_OUTPUT", "true")]);
    assert_eq!(Running::start(&mut command).exits(0).await.stderr, "");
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
async fn dev_ends_with_its_endpoints() {
    let mut dev = Ctl(String::new()).spawn("dev --members 1 --port 0");
    while !dev.line().await.contains("is ready") {}
    let last = dev.line().await;
    let endpoints = last.strip_prefix("export ETCDCTL_ENDPOINTS=").expect(&last);
    Ctl(endpoints.to_owned()).ok("put foo bar").await;
    dev.signal(Signal::INT);
    assert_eq!(dev.exits(0).await.stdout, "");
}
