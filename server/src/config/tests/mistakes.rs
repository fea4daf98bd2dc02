//! Tests of the error messages for common configuration mistakes.

use super::*;

/// What is said of these flags: a refusal, one of founding a cluster, or else the warnings.
fn said(args: &[&str], environment: &[(&str, &str)]) -> String {
    match asked(args, environment) {
        Ok(Invocation::Serve(options)) => match options.cluster.check_founders() {
            Ok(()) => options.warnings.join("\n"),
            Err(error) => error.to_string(),
        },
        Ok(Invocation::Print(text)) => text,
        Ok(Invocation::Gateway(_)) => "a gateway".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn mistakes_on_the_command_line_are_explained() {
    for (args, expected) in [
        (
            &["\u{2013}name", "a"][..],
            "\"\u{2013}name\" begins with a long dash, as web pages have them: type --name",
        ),
        (&["--nmae=a"], "unknown flag --nmae: did you mean --name?"),
        (
            &["--data_dir", "x"],
            "unknown flag --data_dir: did you mean --data-dir?",
        ),
        (&["--zzzzzz"], "unknown flag --zzzzzz: see quorate --help"),
        (&["name=a"], "\"name=a\" is no flag: did you mean --name=a?"),
        (&["serve"], "\"serve\" is no flag: see quorate --help"),
        (
            &["--debug", "gateway", "start"],
            "\"gateway\" must come first: quorate gateway start --endpoints=...",
        ),
        (&["--name", "--data-dir=x"], "--name needs a value"),
        (
            &["--peer-auto-tls", "true"],
            "\"true\" is no flag: a switch has its value after \"=\", as --peer-auto-tls=true",
        ),
        (
            &["--name a --data-dir b"],
            "\"--name a --data-dir b\" is one argument: in a unit file write $FLAGS, not ${FLAGS} \
             nor \"$FLAGS\", so that it becomes several",
        ),
        (
            &["--name=a", " "],
            "an argument is a space: where a line goes on, its \\ must be the last character",
        ),
        (
            &["--initial-cluster", "a=http://h:1,", "b=http://h:2"],
            "\"b=http://h:2\" is no flag: --initial-cluster ended at the space before it, so leave \
             that out",
        ),
        (
            &["--initial-cluster-state=New"],
            "--initial-cluster-state=New: expected one of new, existing",
        ),
        (
            &["--data-dir=~/etcd"],
            "--data-dir=~/etcd: no shell has replaced the ~: write the whole path",
        ),
        (
            &["--election-timeout=200"],
            "--election-timeout must be at least five times --heartbeat-interval, which must be \
             above 0, and at most 50000: they are 200 and 100 ms",
        ),
        (
            &["--peers=10.0.0.1:7001"],
            "--peers=10.0.0.1:7001 is refused: use --initial-cluster, with each member as NAME=URL",
        ),
        (
            &["--addr=h:1", "--advertise-client-urls=http://h:1"],
            "--addr and --advertise-client-urls mean the same: give --advertise-client-urls alone",
        ),
    ] {
        assert_eq!(said(args, &[]), expected, "{args:?}");
    }
}

#[test]
fn mistakes_in_urls_are_explained() {
    for (args, expected) in [
        (
            &["--listen-client-urls=0.0.0.0:2379"][..],
            "--listen-client-urls: 0.0.0.0:2379: a URL must begin with http:// or \
             https://: did you mean http://0.0.0.0:2379?",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0"],
            "--listen-client-urls: http://0.0.0.0: the port is missing: did you mean \
             http://0.0.0.0:2379?",
        ),
        (
            &["--listen-client-urls=http://*:2379"],
            "--listen-client-urls: http://*:2379: listening needs an IP address or localhost, not \
             a name; 0.0.0.0 is every address",
        ),
        (
            &["--listen-client-urls=http://10.0.0.1:2379 http://127.0.0.1:2379"],
            "--listen-client-urls: http://10.0.0.1:2379 http://127.0.0.1:2379: between URLs goes a \
             comma, and nothing else",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0:2379,http://127.0.0.1:2379"],
            "--listen-client-urls: http://0.0.0.0:2379 and http://127.0.0.1:2379 want the same \
             port of the same address: leave one out",
        ),
        (
            &["--advertise-client-urls=http://fd00::1:2379"],
            "--advertise-client-urls: http://fd00::1:2379: an address of IPv6 needs brackets, as \
             in http://[::1]:2379",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0:2379"],
            "clients are told http://0.0.0.0:2379, which is no address to connect to: give one in \
             --advertise-client-urls",
        ),
        (
            &["--advertise-client-urls=http://10.0.0.1:2379"],
            "clients are told http://10.0.0.1:2379, but only this machine reaches \
             http://127.0.0.1:2379: give --listen-client-urls, too",
        ),
        (
            &["--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380"],
            "--initial-cluster does not name this member, \"default\", but a, b: give its name in \
             --name",
        ),
        (
            &[
                "--name=a",
                "--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380",
            ],
            "--initial-cluster has http://10.0.0.1:2380 for this member, \"a\", but \
             --initial-advertise-peer-urls is http://localhost:2380: they must be the same",
        ),
        (
            &[
                "--name=a",
                "--initial-cluster=a=http://0.0.0.0:2380,b=http://10.0.0.2:2380",
                "--initial-advertise-peer-urls=http://0.0.0.0:2380",
            ],
            "--initial-cluster has http://0.0.0.0:2380, which is no address to connect to: give \
             that of the member",
        ),
    ] {
        assert_eq!(said(args, &[]), expected, "{args:?}");
    }
}

#[test]
fn mistakes_in_the_environment_are_explained() {
    for (variable, value, expected) in [
        (
            "ETCD_NAME",
            "\"a\"",
            "--name=\"a\": the quotes came along: leave them out where this is written (ETCD_NAME \
             is set)",
        ),
        (
            "ETCD_NAME",
            "etcd-${HOSTNAME}-1",
            "--name=etcd-${HOSTNAME}-1: nobody has put a value in the place of ${HOSTNAME} \
             (ETCD_NAME is set)",
        ),
        (
            "ETCD_LISTEN_PEER_URLS",
            "http://$PRIVATE_IP:2380",
            "--listen-peer-urls=http://$PRIVATE_IP:2380: nobody has put a value in the place of \
             $PRIVATE_IP (ETCD_LISTEN_PEER_URLS is set)",
        ),
        (
            "ETCD_NAME",
            "a\r",
            "--name=a : the file that this is from has the line ends of Windows (ETCD_NAME is set)",
        ),
        (
            "ETCD_NMAE",
            "a",
            "variables of the environment that name no flag: ETCD_NMAE (not ETCD_NAME?)",
        ),
        (
            "ETCD_PEER_CLIENT_CERT_AUHT",
            "true",
            "ETCD_PEER_CLIENT_CERT_AUHT names no flag: did you mean ETCD_PEER_CLIENT_CERT_AUTH?",
        ),
        (
            "ETCD_INITIAL_CLUSTER",
            "a=http://h:2380",
            "--initial-cluster does not name this member, \"default\", but a: give its name in \
             --name (ETCD_INITIAL_CLUSTER is set)",
        ),
    ] {
        assert_eq!(said(&[], &[(variable, value)]), expected, "{variable}");
    }
}

#[test]
fn old_names_mean_todays_flags() {
    let old = options(
        &[
            "-addr=10.0.0.1:4001",
            "-bind-addr=127.0.0.1:4001",
            "-peer-addr",
            "h:7001",
            "-peer-bind-addr=127.0.0.1:7001",
            "-peer-heartbeat-interval=50",
            "-peer-election-timeout=300",
        ],
        &[("ETCD_ADVERTISE_CLIENT_URLS", "http://h:2379")],
    );
    assert_eq!(old.advertise_client_urls, ["http://10.0.0.1:4001"]);
    assert_eq!(old.listen[0].url, "http://127.0.0.1:4001");
    assert_eq!(old.cluster.peer_urls, ["http://h:7001"]);
    assert_eq!(old.cluster.listen_urls, ["http://127.0.0.1:7001"]);
    assert_eq!(old.heartbeat_interval.as_millis(), 50);
    assert_eq!(old.election_timeout.as_millis(), 300);
    let peers = [
        "--peer-cert-file=c",
        "--peer-key-file=k",
        "--peer-bind-addr=127.0.0.1:1",
    ];
    let peers = options(&peers, &[]).cluster;
    assert_eq!(
        peers.listen_urls,
        ["https://127.0.0.1:1"],
        "as etcd does with a certificate"
    );
}
