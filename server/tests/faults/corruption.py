#!/usr/bin/env python3
"""Corrupts or deletes each kind of file of a member, and then runs an operator's commands.

No case may return a wrong value, report a false success, or get stuck without saying why. A member
that was running must repair itself. One that was stopped may refuse to start, if it names the file.
A start reads no large value, so a member without peers must instead name the keys that have lost
theirs, and recover once they are overwritten.
"""

import base64
import contextlib
import errno
import os
import re
import shutil
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (
    Cluster,
    Exited,
    Member,
    Process,
    argument_parser,
    b64,
    equal,
    eventually,
    free_url,
    new_directory,
    run,
)

# With these, the writes fill two slices and part of a third.
FLAGS = [
    "--history-bytes=1MiB",
    "--wal-segment-bytes=1MiB",
    "--disk-reserve-bytes=1MiB",
    "--heartbeat-interval=200",
    "--election-timeout=2000",
]
KEYS, WRITES = 4, 44
# In seconds: the earliest start of the scrub's first pass, the least time from the start of a pass
# to that of the next, and how late a pass may end.
FIRST_SCRUB, SCRUB_INTERVAL, SCRUB_TIMEOUT = 60, 600, 120
# Most cases only wait for the first pass.
JOBS = 12


def value(number):
    return f"<{number:03}>" * 800


# The files of each kind, as a pattern and a text that they contain. A bit is flipped wherever that
# text is, or else in the middle of the file.
KINDS = {
    "table": ("tables.*/keyspaces/1/tables/*", ""),
    "manifest": ("tables.*/keyspaces/1/v*", ""),
    "manifest pointer": ("tables.*/keyspaces/1/current", ""),
    "catalog": ("tables.*/keyspaces/0/tables/*", ""),
    "journal": ("tables.*/0.jnl", ""),
    "table version": ("tables.*/version", ""),
    "live value": ("tables.*/values/*", value(WRITES - 1)),
    "recent value": ("tables.*/values/*", value(WRITES - KEYS - 1)),
    "old value": ("tables.*/values/*", value(KEYS)),
    "history": ("history/*.0", ""),
    "backup log": ("backup-log/v1.*", value(WRITES - 1)),
    "active segment": ("wal/wal.[0-9]*", "last"),
    "segment list": ("wal/wal.segments", ""),
    "seals": ("wal/wal.seals", "qrt1"),
    **{name: (name, "") for name in ["version", "CURRENT", "identity", "birth", "purged", "times"]},
}
# A member needs nothing that is in these, so it need not notice.
DISPOSABLE = {name: (name, "") for name in ["lock", "reserve", "default-quota"]}
# Derived from the slices, so the scrub rebuilds it without counting a corruption.
INDEX = {"slice index": ("history/*.1", "")}


def flip(path, text):
    contents = path.read_bytes() or b"\0"
    found = (it.start() for it in re.finditer(re.escape(text.encode()), contents))
    with path.open("r+b") as file:
        for at in found if text else [len(contents) // 2]:
            file.seek(at)
            file.write(bytes([contents[at] ^ 1]))


def delete(path, _):
    path.unlink()


def truncate(path, _):
    os.truncate(path, path.stat().st_size // 2)


def ctl_command(member, *arguments):
    return [Path(member.command[0]).with_name("quoratectl"), "--endpoints", member.url, *arguments]


def ctl(member, *arguments, **options):
    return run(*ctl_command(member, *arguments), **options)


def metric(member, name):
    text = member.send("GET", "/metrics").ok().text
    return int(re.search(rf"^quorate_{name} (\d+)", text, re.MULTILINE)[1])


def put(member, key, text):
    return int(member.call("kv/put", key=b64(key), value=b64(text))["header"]["revision"])


def is_warm(member):
    """Until then, the file has the only copy of a large value."""
    return metric(member, "cold_keys") == 0


def restart(member):
    equal(member.stop(signal.SIGTERM), 0)
    member.start()
    member.wait_ready()


def back_up(member, archive, revision):
    """Runs a continuous backup until it has `revision`, and returns a file with that state."""
    backup = new_directory() / "extracted"
    extract = ["backup", "extract", backup, "--from", archive, "--at", str(revision)]
    with Process(*ctl_command(member, "backup", "run", "--to", archive)) as process:
        process.until("a backup", lambda: ctl(member, *extract, succeeds=None).returncode == 0)
    return backup


def fill(member, archive=None):
    """Returns the keys and values at each revision. The backup in `archive` lacks them all."""
    revision = put(member, "first", "purged")
    ctl(member, "purge", "now", "--yes")
    if archive:
        back_up(member, archive, revision)
    states, state = {}, {"first": "purged"}
    for number in range(WRITES):
        state = state | {f"key{number % KEYS}": value(number)}
        states[put(member, f"key{number % KEYS}", value(number))] = state
    # The restart writes a checkpoint, so only the last key is in the log alone.
    restart(member)
    member.until("the values to be in memory", lambda: is_warm(member))
    states[put(member, "last", "last")] = state | {"last": "last"}
    return states


def read(member, **fields):
    found = member.call("kv/range", key=b64("\0"), range_end=b64("\0"), **fields)["kvs"]
    pairs = ((base64.b64decode(it["key"]), base64.b64decode(it["value"])) for it in found)
    return {key.decode(): text.decode() for key, text in pairs}


def check(member, states):
    """The current state must be right. An old one must be right, or be refused as compacted."""
    equal(read(member), states[max(states)])
    for revision in list(states)[::-3]:
        try:
            equal(read(member, revision=revision), states[revision])
        except OSError as error:
            assert "compacted" in str(error) or "history" in str(error), error


def check_backup(member, backup, states):
    directory, peers = new_directory() / "restored", {"default": free_url()}
    cluster = ["--initial-cluster=default=" + peers["default"]]
    cluster.append("--initial-advertise-peer-urls=" + peers["default"])
    ctl(member, "snapshot", "restore", backup, "--data-dir", directory, *cluster)
    with Member(member.command[0], "default", peers, f"--data-dir={directory}", *FLAGS) as restored:
        restored.wait_ready()
        equal(read(restored), states[max(states)])


def scrubs_begun(member):
    """The most passes that can have begun by now. The member counts only those that have ended."""
    text = member.send("GET", "/metrics").ok().text
    started = float(re.search(r"^process_start_time_seconds (\S+)", text, re.MULTILINE)[1])
    # The start time is in whole seconds.
    uptime = time.time() - started + 1
    return 1 + int((uptime - FIRST_SCRUB) // SCRUB_INTERVAL)


def await_repair(member, earlier_scrubs, must_notice):
    """The passes that began before the fault may have read the file while it was intact."""

    def count():
        names = ["value_file_corruptions_total", "history_lost_slices_total"]
        return sum(metric(member, name) for name in names)

    def is_scrubbed():
        return count() or metric(member, "scrub_passes_total") > earlier_scrubs

    timeout = (SCRUB_INTERVAL if earlier_scrubs else FIRST_SCRUB) + SCRUB_TIMEOUT
    member.until("a scrub that began after the fault", is_scrubbed, timeout)
    if must_notice:
        member.until("the corruption to be noticed", count)
    member.until("readiness", lambda: member.send("GET", "/readyz").ok())
    equal(metric(member, "value_files_corrupt"), 0)


def overwrite_lost_values(member, states):
    """Follows the manual if the member has started without some values. Returns their keys."""

    def lost_keys():
        return set(re.findall(r'this key is lost","key":"(\w+)"', member.output()))

    member.until("the values to be read", lambda: is_warm(member) or lost_keys())
    if not is_warm(member):
        member.expect("a value is lost")
        member.until("a failed probe", lambda: member.send("GET", "/readyz").status == 503)
        ctl(member, "snapshot", "save", new_directory() / "incomplete", succeeds=False)
    state, lost = states[max(states)], lost_keys()
    for key, text in state.items():
        found = member.send("POST", "/v3/kv/range", {"key": b64(key)})
        assert ("cannot read a value" if key in lost else b64(text)) in found.text, found.text
    for key in lost:
        states[put(member, key, state[key])] = state
    if lost:
        await_value_repair(member)
    return lost


def await_value_repair(member):
    """A start finds lost values only in the background, and is ready until then."""
    member.until("a repair", lambda: metric(member, "value_file_repairs_total"), SCRUB_TIMEOUT)
    member.until("readiness", lambda: member.send("GET", "/readyz").ok(), SCRUB_TIMEOUT)


def corrupt_files(server, kind, fault, when):
    """`when` is "running", "stopped", or before the scrub: "busy", "purged" or "stopping"."""
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(Member(server, "default", None, *FLAGS))
        member.wait_ready()
        archive = new_directory() / "archive" if kind == "backup log" else None
        states = fill(member, archive)
        if when == "stopped":
            equal(member.stop(signal.SIGTERM), 0)
        pattern, text = (KINDS | DISPOSABLE | INDEX)[kind]
        paths = [it for it in member.data_dir.glob(pattern) if text.encode() in it.read_bytes()]
        assert paths, f"there is no {pattern}"
        intact = paths[0].read_bytes()
        for path in paths:
            fault(path, text)
        earlier_scrubs = scrubs_begun(member) if when in ["running", "busy"] else None
        # One file has all values.
        lost, loses_value_file = set(), "value" in kind and fault is not flip
        if when == "stopped":
            member.start()
            try:
                member.wait_ready()
            except Exited:
                assert member.child.returncode > 0
                error = member.tail(3)
                assert any(it.name in error or it.parent.name in error for it in paths), error
                return "refused to start"
            lost = overwrite_lost_values(member, states)
            assert not lost or kind == "live value" or loses_value_file, lost
        elif when == "purged":
            ctl(member, "purge", "now", "--yes", "--wait=120s")
            member.stop()
            member.start()
            member.wait_ready()
        elif when == "stopping" and loses_value_file:
            # Memory repairs the keys, but has none of the overwritten values in their history.
            equal(member.stop(signal.SIGTERM), 1)
            member.expect("a value is lost")
            member.start()
            member.wait_ready()
            await_value_repair(member)
        elif when == "stopping":
            restart(member)
        elif when == "running" and kind not in DISPOSABLE:
            # A new seal can supersede the corrupt ones before the scrub reaches them.
            await_repair(member, earlier_scrubs, must_notice=kind in KINDS and kind != "seals")
            assert kind != "seals" or text.encode() in paths[0].read_bytes()
            assert kind not in INDEX or paths[0].read_bytes() == intact
        check(member, states)
        if archive:
            check_backup(member, back_up(member, archive, max(states)), states)
            # The revisions whose log was lost must be a gap, and not have other contents.
            for revision in list(states)[-3:]:
                backup, source = new_directory() / "old", ["--from", archive, "--at", str(revision)]
                if not ctl(member, "backup", "extract", backup, *source, succeeds=None).returncode:
                    check_backup(member, backup, {revision: states[revision]})

        ctl(member, "purge", str(list(states)[WRITES // 2]), "--yes", "--wait=120s")
        backups = new_directory()
        ctl(member, "snapshot", "save", backups / "saved")
        check_backup(member, backups / "saved", states)
        ctl(member, "backup", "full", "--to", backups / "archive")
        source = ["--from", backups / "archive", "--at", str(max(states))]
        ctl(member, "backup", "extract", backups / "full", *source)
        check_backup(member, backups / "full", states)

        if when == "busy":
            await_repair(member, earlier_scrubs, must_notice=False)
        restart(member)
        check(member, states)

        peers = {"default": member.peer, "new": free_url()}
        ctl(member, "member", "add", "new", "--peer-urls", peers["new"])
        new = Member(server, "new", peers, "--initial-cluster-state=existing", *FLAGS)
        stack.enter_context(new).wait_ready()
        check(new, states)
        put(new, "written", "by the new member")
        assert "panicked" not in member.output() + new.output()
    return "overwritten" if lost else "repaired"


def lagging_follower(server):
    """The leader's tables are corrupt, and no other voter could send the snapshot."""
    flags = [*FLAGS, "--log-retention-bytes=1", "--checkpoint-bytes=64KiB"]
    with Cluster(server, 3, flags) as cluster:
        leader = cluster.leader()
        lagging, other = (it for it in cluster.members if it is not leader)
        lagging.stop()
        state = {f"key{number}": value(number) for number in range(10 * WRITES)}
        revision = max(put(leader, key, text) for key, text in state.items())
        ctl(leader, "defrag")
        for path in leader.data_dir.glob(KINDS["table"][0]):
            flip(path, "")
        earlier_scrubs = scrubs_begun(leader)
        other.stop()
        lagging.start()
        lagging.wait_ready()
        check(lagging, {revision: state})
        leader.expect("sending snapshot")
        await_repair(leader, earlier_scrubs, must_notice=True)
    return "repaired"


def remove_tree(directory):
    """A running member's checkpoint may create or delete a file meanwhile."""
    while directory.exists():
        try:
            shutil.rmtree(directory)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.ENOENT):
                raise


def empty(directory):
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink(missing_ok=True)


def replace(directory):
    try:
        shutil.copytree(directory, f"{directory}.copy", symlinks=True)
    except shutil.Error as error:
        # A checkpoint may delete a file between the listing and its copy. The rest is copied.
        if any(os.path.lexists(source) for source, _, _ in error.args[0]):
            raise
    directory.rename(f"{directory}.old")
    Path(f"{directory}.copy").rename(directory)


def lose_directory(server, size, which, fault):
    logs = new_directory()
    flags = FLAGS + [f"--wal-dir={logs}/{{name}}"] * (which == "log")
    with Cluster(server, size, flags) as cluster:
        member = cluster.leader()
        state = {"key": value(0)}
        states = {put(member, "key", value(0)): state}
        directory = logs / member.name if which == "log" else member.data_dir
        fault(directory)
        left = sorted(directory.rglob("*"))

        member.expect("was emptied, deleted or replaced")
        for probe in ["/readyz", "/health"]:
            member.until(probe, lambda it=probe: "replaced" in member.send("GET", it).text)
            equal(member.send("GET", probe).status, 503)
        member.send("GET", "/livez").ok()
        assert "deleted or replaced" in ctl(member, "doctor", succeeds=False).stdout
        equal(member.send("PUT", "/v2/keys/refused", "value=x").status, 503)
        assert "deleted or replaced" in ctl(member, "purge", "now", "--yes", succeeds=False).stderr
        # A backup goes on to another member, if there is one.
        full = ctl(member, "backup", "full", "--to", new_directory(), succeeds=size > 1)
        assert "deleted or replaced" in full.stderr
        others = [it for it in cluster.members if it is not member]
        if others:
            eventually("a write", lambda: put(others[0], "later", "x"))
            others[1].stop()
            assert others[0].send("PUT", "/v2/keys/alone", "value=x").status >= 500
        backup = new_directory() / "rescued"
        ctl(member, "snapshot", "save", backup, *["--allow-stale"] * (size > 1))
        check_backup(member, backup, states)
        equal(member.stop(signal.SIGTERM), 1)
        equal(sorted(directory.rglob("*")), left)
    return "rescued"


def cases(server):
    yield "table: flip, leader of a lagging follower", partial(lagging_follower, server)
    for kind, (pattern, _) in (KINDS | DISPOSABLE | INDEX).items():
        # The journal and the lock hold nothing.
        for fault in [flip, delete] + [truncate] * (kind not in ["journal", "lock"]):
            times = ["running", "stopped"] + ["busy"] * (kind not in DISPOSABLE)
            # A purge verifies the checkpoint, and a stop checks names and lengths.
            times += ["purged"] * pattern.startswith("tables") + ["stopping"] * (fault is not flip)
            for when in times:
                name = f"{kind}: {fault.__name__}, {when}"
                yield name, partial(corrupt_files, server, kind, fault, when)
    for which in ["data", "log"]:
        for name, fault in [("emptied", empty), ("deleted", remove_tree), ("replaced", replace)]:
            for size in [1, 3]:
                case = partial(lose_directory, server, size, which, fault)
                yield f"{which} directory: {name}, cluster of {size}", case


def passes(named_case):
    name, case = named_case
    try:
        print(f"ok {name}: {case()}", flush=True)
    except Exception:
        print(f"FAIL {name}\n{traceback.format_exc()}", flush=True)
        return False
    return True


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("only", nargs="?", default="", help="a regular expression for the cases")
    arguments = parser.parse_args()
    selected = [it for it in cases(arguments.server) if re.search(arguments.only, it[0])]
    with ThreadPoolExecutor(JOBS) as pool:
        results = list(pool.map(passes, selected))
    if not results or not all(results):
        sys.exit(f"{results.count(False)} of {len(results)} cases failed")


if __name__ == "__main__":
    main()
