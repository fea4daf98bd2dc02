//! Tests of the error messages for common configuration mistakes.

use super::*;

/// The message for these flags: a parse error, a bootstrap error, or else the warnings.
fn message_for(args: &[&str], environment: &[(&str, &str)]) -> String {
    match parse_args(args, environment) {
        Ok(Invocation::Serve(options)) => match options.cluster.check_initial_members() {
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
            "\"\u{2013}name\" begins with a typographic dash; type --name",
        ),
        (&["--nmae=a"], "unknown flag --nmae: did you mean --name?"),
        (
            &["--data_dir", "x"],
            "unknown flag --data_dir: did you mean --data-dir?",
        ),
        (&["--zzzzzz"], "unknown flag --zzzzzz: see quorate --help"),
        (
            &["name=a"],
            "unexpected argument \"name=a\": did you mean --name=a?",
        ),
        (
            &["serve"],
            "unexpected argument \"serve\": see quorate --help",
        ),
        (
            &["--debug", "gateway", "start"],
            "\"gateway\" must come first: quorate gateway start --endpoints=...",
        ),
        (&["--name", "--data-dir=x"], "--name needs a value"),
        (
            &["--peer-auto-tls", "true"],
            "unexpected argument \"true\": a boolean flag takes its value after \"=\", as in \
             --peer-auto-tls=true",
        ),
        (
            &["--name a --data-dir b"],
            "\"--name a --data-dir b\" was passed as one argument; in a systemd unit, write \
             $FLAGS instead of ${FLAGS} or \"$FLAGS\"",
        ),
        (
            &["--name=a", " "],
            "an argument is only whitespace; remove any space after a line-continuation \\",
        ),
        (
            &["--initial-cluster", "a=http://h:1,", "b=http://h:2"],
            "unexpected argument \"b=http://h:2\": remove the space from the value of \
             --initial-cluster",
        ),
        (
            &["--initial-cluster-state=New"],
            "--initial-cluster-state=New: expected one of new, existing",
        ),
        (
            &["--data-dir=~/etcd"],
            "--data-dir=~/etcd: ~ was not expanded; use an absolute path",
        ),
        (
            &["--election-timeout=200"],
            "invalid --election-timeout (200 ms) or --heartbeat-interval (100 ms): the interval \
             must be above 0, and the timeout at least five times the interval and at most 50000 \
             ms",
        ),
        (
            &["--peers=10.0.0.1:7001"],
            "--peers=10.0.0.1:7001 is refused: use --initial-cluster, with each member as NAME=URL",
        ),
        (
            &["--addr=h:1", "--advertise-client-urls=http://h:1"],
            "--addr and --advertise-client-urls are aliases; use only --advertise-client-urls",
        ),
    ] {
        assert_eq!(message_for(args, &[]), expected, "{args:?}");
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
            "--listen-client-urls: http://10.0.0.1:2379 http://127.0.0.1:2379: separate URLs \
             with commas only",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0:2379,http://127.0.0.1:2379"],
            "--listen-client-urls: http://0.0.0.0:2379 and http://127.0.0.1:2379 use the same \
             address and port; remove one",
        ),
        (
            &["--advertise-client-urls=http://fd00::1:2379"],
            "--advertise-client-urls: http://fd00::1:2379: an IPv6 address needs brackets, as in \
             http://[::1]:2379",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0:2379"],
            "advertising http://0.0.0.0:2379, a wildcard address that clients cannot connect to; \
             set --advertise-client-urls",
        ),
        (
            &["--advertise-client-urls=http://10.0.0.1:2379"],
            "advertising http://10.0.0.1:2379 but listening only on loopback \
             (http://127.0.0.1:2379); set --listen-client-urls too",
        ),
        (
            &["--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380"],
            "--initial-cluster does not list this member, \"default\"; set --name to one of: a, b",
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
            "--initial-cluster has http://0.0.0.0:2380, a wildcard address that peers cannot \
             connect to; use the member's own address",
        ),
    ] {
        assert_eq!(message_for(args, &[]), expected, "{args:?}");
    }
}

#[test]
fn mistakes_in_the_environment_are_explained() {
    for (variable, value, expected) in [
        (
            "ETCD_NAME",
            "\"a\"",
            "--name=\"a\": the value includes literal quotes; remove them (ETCD_NAME is set)",
        ),
        (
            "ETCD_NAME",
            "etcd-${HOSTNAME}-1",
            "--name=etcd-${HOSTNAME}-1: the variable ${HOSTNAME} was not expanded (ETCD_NAME is \
             set)",
        ),
        (
            "ETCD_LISTEN_PEER_URLS",
            "http://$PRIVATE_IP:2380",
            "--listen-peer-urls=http://$PRIVATE_IP:2380: the variable $PRIVATE_IP was not \
             expanded (ETCD_LISTEN_PEER_URLS is set)",
        ),
        (
            "ETCD_NAME",
            "a\r",
            "--name=a : the value ends in a carriage return; convert its file to Unix line \
             endings (ETCD_NAME is set)",
        ),
        (
            "ETCD_NMAE",
            "a",
            "ignoring unknown environment variables: ETCD_NMAE (not ETCD_NAME?)",
        ),
        (
            "ETCD_PEER_CLIENT_CERT_AUHT",
            "true",
            "unknown environment variable ETCD_PEER_CLIENT_CERT_AUHT: did you mean \
             ETCD_PEER_CLIENT_CERT_AUTH?",
        ),
        (
            "ETCD_INITIAL_CLUSTER",
            "a=http://h:2380",
            "--initial-cluster does not list this member, \"default\"; set --name to one of: a \
             (ETCD_INITIAL_CLUSTER is set)",
        ),
    ] {
        assert_eq!(
            message_for(&[], &[(variable, value)]),
            expected,
            "{variable}"
        );
    }
}

#[test]
fn old_flag_names_are_aliases() {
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
