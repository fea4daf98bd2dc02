"""`move check`, `move status`, the health checks and the imports name what would not work."""

import json
import os
from pathlib import Path

import certificates
from copying import put
from deployment import Move
from interop.etcd.routes import ctl
from interop.etcd.workload import ROOT_PASSWORD, Client
from launcher import (
    Cluster,
    Member,
    Process,
    b64,
    equal,
    eventually,
    free_port,
    free_url,
    new_directory,
    run,
)


def check(server, url, *flags):
    """Returns each finding as a line of text."""
    done = ctl(server, "move", "check", f"--from={url}", "--json", *flags, succeeds=None)
    report = json.loads(done.stdout)
    equal(done.returncode, 0 if report["passed"] else 1)
    assert all("fix" in it for it in report["findings"] if it["severity"] != "ok")
    lines = ["{severity} {check} {message}".format(**it) for it in report["findings"]]
    equal(report["passed"], all(it.startswith(("ok", "warning")) for it in lines))
    return lines


def expect(lines, *wanted):
    for start, text in wanted:
        assert any(it.startswith(start) and text in it for it in lines), (start, text, lines)


def check_lists_all_obstacles_at_once(server, etcd):
    flags = ["--enable-v2", "--bcrypt-cost=13", "--max-txn-ops=500", "--backend-batch-limit=9"]
    with Move(server, etcd, relays=False, etcd_flags=flags) as move:
        member = move.etcd.members[0]
        for _ in range(2):
            assert not any(it.startswith(("failure", "unknown")) for it in check(server, member.url))
        member.stop()
        member.start(env=os.environ | {"ETCD_MAX_REQUEST_BYTES": "3000000"})
        member.wait_ready()
        client = Client(move.etcd)
        put(client, "long" * 9000)
        put(client, "large", "v" * 2_000_000)
        put(client, "large", "v" * 1_000_000)
        member.stop()
        member.start()
        member.wait_ready()
        client.ok("lock/lock", name=b64("lock"))
        client.ok("maintenance/defragment")
        member.send("PUT", "/v2/keys/old", "value=1").ok()
        client.enable_auth()
        client.ok("lease/grant", ID=10, TTL=9)
        file = new_directory() / "etcd.yml"
        file.write_text("quota-backend-bytes: 500000\npeers: a\nmisspelled: 1\n")
        move.credentials, revision = [f"--user=root:{ROOT_PASSWORD}"], client.revision()
        keeper = [Path(etcd).with_name("etcdctl"), f"--endpoints={member.url}", *move.credentials]
        move.enter_context(Process(*keeper, "--dial-timeout=30s", "lease", "keep-alive", "a"))
        expect(
            check(server, member.url, *move.credentials, f"--config-file={file}"),
            ("failure keys", "longlong"),
            ("failure values", "large"),
            ("failure users", "root have a bcrypt cost"),
            ("failure quota", "above"),
            ("failure flags", "--peers"),
            ("failure flags", "misspelled"),
            ("failure v2", "/old"),
            ("failure v2", "have used"),
            ("ok leases", "9 s"),
            ("warning limits", "--max-txn-ops=500"),
            ("warning methods", "Lock"),
            ("warning methods", "Defragment"),
            ("warning history", "never compacted"),
            ("ok flags", "--backend-batch-limit"),
            ("ok memory", "512"),
            ("ok clients", "Client versions: 3."),
            ("ok writes", "a second"),
        )
        equal(client.revision(), revision)
        expect(check(server, member.url), ("unknown", "root"))
    expect(check(server, free_url(), "--total-timeout=1s"), ("unknown members", "refused"))


def check_finds_the_settings_of_variables(server, etcd):
    limits = {"MAX_TXN_OPS": "401", "MAX_REQUEST_BYTES": "3000001", "QUOTA_BACKEND_BYTES": "-1"}
    variables = {f"ETCD_{name}": value for name, value in limits.items()}
    with Move(server, etcd, relays=False, etcd_env=variables) as move:
        url, file = move.etcd.endpoints, new_directory() / "etcd"
        flags = "--max-request-bytes=3000001 --max-txn-ops=401 --quota-backend-bytes=-1"
        expect(check(server, url), ("warning limits", flags))
        lines = [
            "\ufeff## etcd's options",
            '#ETCD_CORS="http://commented"',
            "export ETCD_CLIENT_CRL_FILE='/etc/etcd/revoked.crl' # since May",
            ' ETCD_LISTEN_CLIENT_URLS = "http://127.0.0.1:2379,unix://etcd.sock:0"',
            "ETCD_ELECTION_TIMEOUT=${TIMEOUT}",
            "GOMAXPROCS=2",
            'DAEMON_ARGS="--auth-token-ttl 77 \\',
            '  --experimental-watch-progress-notify-interval=5s"',
        ]
        file.write_bytes("\r\n".join(lines).encode())
        found = check(server, url, f"--config-file={file}")
        more = "--watch-progress-notify-interval=5s --auth-token-ttl=77"
        more += " --client-crl-file=/etc/etcd/revoked.crl"
        assert f"warning limits etcd has {flags} {more}" in found, found
        expect(found, ("warning relays", "Unix socket"), ("ok flags", str(file)))
        assert all(it.startswith(("ok", "warning")) for it in found), found
        file.write_text("ETCD_CONFIG_FILE=/etc/etcd/etcd.yml\n")
        expect(check(server, url, f"--config-file={file}"), ("unknown flags", "etcd.yml"))


def http_may_have_its_own_port(server, etcd):
    usage = run(etcd, "--help", succeeds=None)
    if "--listen-client-http-urls" not in usage.stdout + usage.stderr:
        print("this etcd has no --listen-client-http-urls")
        return
    grpc, http = free_url(), free_url()
    flags = [f"--listen-client-http-urls={http}", f"--listen-client-urls={grpc}"]
    with Member(etcd, "a", None, *flags, f"--advertise-client-urls={grpc}", url=http) as member:
        member.wait_ready()
        for urls in f"{grpc},{http}", f"{http},{grpc}":
            found = check(server, urls)
            expect(found, ("warning ports", "--listen-client-http-urls"), ("ok writes", "second"))
            assert all(it.startswith(("ok", "warning")) for it in found), found
        expect(check(server, grpc), ("unknown ports", "other ports"))
        expect(check(server, http), ("unknown members", "only HTTP"))


def restart(member, *flags):
    member.stop()
    member.start(*flags)
    member.wait_healthy()


def a_copy_with_a_lower_limit_is_refused(server, etcd):
    same = ["--max-txn-ops=401", "--max-request-bytes=3000001", "--quota-backend-bytes=3000000000"]
    variables = dict(f"ETCD_{it[2:].upper().replace('-', '_')}".split("=") for it in same)
    with Move(server, etcd, 3, etcd_env=variables, quorate_flags=same) as move:
        move.start()
        for lower, wanted in [
            ("--max-txn-ops=400", same[0]),
            ("--max-request-bytes=3000000", same[1]),
            ("--quota-backend-bytes=2999999999", same[2]),
            ("--enable-grpc-gateway=false", "--enable-grpc-gateway=true"),
        ]:
            restart(move.quorate.members[2], lower)
            move.refuses("quorate", wanted)
        restart(move.quorate.members[2])
        move.ready()
        move.switch("quorate")


def a_copy_with_etcds_flags_is_accepted(server, etcd):
    flags = ["--max-txn-ops=1000000", "--max-request-bytes=33554432", "--quota-backend-bytes=-1"]
    flags.append("--enable-grpc-gateway=false")
    with Move(server, etcd, relays=False, etcd_flags=flags, quorate_flags=flags) as move:
        move.start()
        assert "requests above quorate's most" in str(move.ready())


def a_copy_with_other_certificates_is_refused(server, etcd):
    with Move(server, etcd, tls=True) as move:
        move.etcdctl(move.etcd, "user", "add", f"root:{ROOT_PASSWORD}")
        move.etcdctl(move.etcd, "auth", "enable")
        move.credentials.append(f"--user=root:{ROOT_PASSWORD}")
        move.start()
        copy, names = move.quorate.members[0], "subjectAltName=IP:127.0.0.1,DNS:localhost"
        certificate, key = certificates.issue(certificates.client_ca(move), "/CN=member", names)
        restart(copy, f"--cert-file={certificate}", f"--key-file={key}")
        move.refuses("quorate", "names of etcd's: ::1")
        restart(copy, "--client-cert-auth=false")
        move.refuses("quorate", "can log in by certificate")
        restart(copy)
        move.ready()
        restart(move.etcd.members[0], "--client-cert-auth=false", "--trusted-ca-file=")
        move.refuses("quorate", "etcd needs no client certificate")


def an_open_copy_gets_no_keys_of_a_protected_etcd(server, etcd):
    with Move(server, etcd, relays=False, tls=True) as move:
        move.restore()
        copy = move.quorate.members[0]
        protection = move.server_flags[2:]
        copy.command = [it for it in copy.command if it not in protection]
        restart(copy)
        move.etcdctl(move.etcd, "put", "secret", "value")
        move.follow()
        move.process.expect("admits anyone")
        equal(move.etcdctl(move.quorate, "get", "secret").stdout, "")
        # A port without TLS on loopback is common, and etcd may have one too.
        restart(copy, *protection, f"--listen-client-urls={copy.url},{free_url()}")
        move.follow()
        move.ready()
        move.process.stop()
        restart(copy, *protection, f"--listen-client-urls={copy.url},http://0.0.0.0:{free_port()}")
        move.follow()
        move.process.expect("admits anyone")


def commands_keep_to_the_store_that_they_are_given(server, etcd):
    def output(store, *command, succeeds=True):
        done = move.ctl(f"--endpoints={store.endpoints}", *command, succeeds=succeeds)
        return done.stdout + done.stderr

    def expect_named(store, member, given, is_primary):
        url = move.public[store.members.index(member)] if is_primary else member.url
        health = output(given, "endpoint", "health", "--cluster", succeeds=False)
        assert f"{url} is unhealthy" in health and health.count("is healthy") == 2, health
        status = json.loads(output(given, "status", "--json", succeeds=False))
        down = [it["name"] for it in status["members"] if it["state"] == "unreachable"]
        equal(down, [member.name])
        advice = output(given, "doctor", succeeds=False)
        assert f"FAIL  member: {member.name} " in advice, advice
        assert not any(it in advice for it in ("clusters", "advertise", "upgrade")), advice

    with Move(server, etcd, 3) as move:
        move.start()
        # Through its peers, one endpoint is enough.
        one = move.quorate.members[0]
        one.endpoints = one.url
        assert "3 of 3 members are healthy" in output(one, "status")
        assert "all members" in output(one, "endpoint", "health", "--cluster", succeeds=False)
        for command in ["doctor"], ["du"], ["history", "/"], ["limit", "list"], ["cluster-health"]:
            assert "Warning" not in (text := output(move.quorate, *command)), text
        assert move.public[0] in output(one, "--api=v2", "member", "list")
        for primary in "etcd", "quorate":
            for name in "etcd", "quorate":
                store = getattr(move, name)
                member = store.followers()[0]
                member.stop()
                for given in [store, move] if name == primary else [store]:
                    expect_named(store, member, given, name == primary)
                restart(member)
            move.ready()
            move.switch("quorate" if primary == "etcd" else "etcd")
        move.switch("quorate")
        move.command("finish", "--yes")

        def roles():
            events = json.loads(output(move.quorate, "events", "--json"))["events"]
            texts = [it["text"].split(" is ")[0] for it in events if it["kind"] == "move"]
            return texts if "finished" in texts[-1] else None

        switches = ["etcd", "this cluster"] * 2
        equal(eventually("the end", roles), [*switches, "the move from etcd has finished"])
        # The manual now gives quorate another port, which `move run` does not know.
        move.quorate.stop()
        assert "FAIL" not in move.command("status").stdout


def an_import_names_what_it_leaves_behind(server, etcd):
    flags = ["--max-request-bytes=3000000", "--bcrypt-cost=4"]
    with Cluster(etcd, 1, flags) as source, Cluster(server, 1) as target:
        client = Client(source)
        put(client, "large", "v" * 2_000_000)
        command = ["import", f"--from-v3={source.endpoints}", f"--endpoints={target.endpoints}"]
        assert "too large for large" in ctl(server, *command, "--dry-run", succeeds=False).stderr
        put(client, "large")
        assert "v2 keys are not copied" in ctl(server, *command).stderr
        client.enable_auth()
        command += [f"--from-username=root:{ROOT_PASSWORD}", "--dry-run"]
        assert "widen access" in ctl(server, *command, succeeds=False).stderr


CASES = [
    check_lists_all_obstacles_at_once,
    check_finds_the_settings_of_variables,
    http_may_have_its_own_port,
    a_copy_with_a_lower_limit_is_refused,
    a_copy_with_etcds_flags_is_accepted,
    a_copy_with_other_certificates_is_refused,
    an_open_copy_gets_no_keys_of_a_protected_etcd,
    commands_keep_to_the_store_that_they_are_given,
    an_import_names_what_it_leaves_behind,
]
