"""The procedures to interrupt. Each prepares a directory, runs on it, and checks the next start."""

import random
import re
import signal
import time
from dataclasses import replace
from pathlib import Path

from disk import Image, read_image, write_image
from trial import Point, Program, Promise, Trial

from launcher import TIMEOUT, Exited, b64, member_flags, new_directory, run  # isort: skip

DATA_DIRS = Path(__file__).resolve().parents[3] / "testdata/data-dirs"
FLAGS = [
    "--wal-segment-bytes=1MiB",
    "--disk-reserve-bytes=64KiB",
    "--checkpoint-bytes=1MiB",
    "--history-bytes=256KiB",
    "--log-retention-bytes=0",
    "--heartbeat-interval=200",
    "--election-timeout=2000",
    "--worker-threads=1",
    "--log-format=json",
]
# Large enough to close a slice of history, which happens at an eighth of --history-bytes.
SLICE = "s" * 40_000
BUMP = 1_000_000
# Seconds without a change to a file after which background work counts as finished.
QUIET = 0.3


class Scenario:
    """Member m0 runs in `root`/data. By default it is started, written to, and killed."""

    # Operations that every run without a fault must reach, as "KIND PATH".
    landmarks: list[str] = []
    # The paths at which to inject faults. Other scenarios cover the rest.
    paths = ".*"
    flags: list[str] = []
    size = 1
    seed = 0

    def __init__(self, server: Path, ports: list[int]) -> None:
        self.server, self.ports = server, ports
        self.root, self.others = new_directory().resolve(), new_directory().resolve()
        self.data = self.root / "data"
        setup = Trial(self.root, Promise())
        with setup.disk:
            self.prepare(setup)
        self.promise = replace(setup.promise, facts=frozenset())
        self.image, self.other_image = read_image(self.root), read_image(self.others)

    def reset(self, image: Image) -> None:
        write_image(self.root, image)
        write_image(self.others, self.other_image)

    def peer(self, number: int) -> str:
        return f"http://127.0.0.1:{self.ports[2 * number + 1]}"

    def name(self, number: int) -> str:
        return f"m{number}"

    def placement(self, number: int) -> list[str]:
        url = f"http://127.0.0.1:{self.ports[2 * number]}"
        directory = self.others / str(number) if number else self.data
        peers = {self.name(it): self.peer(it) for it in range(self.size)}
        return member_flags(self.name(number), directory, url, peers, self.peer(number))

    def start(self, *flags: str, trial: Trial | None = None, number: int = 0) -> Program:
        command = [str(self.server), *self.placement(number), *FLAGS, *flags]
        return Program(command, self.ports[2 * number], trial)

    def prepare(self, trial: Trial) -> None:
        pass

    def populate(self, trial: Trial, *flags: str) -> None:
        """Leaves data in the tables and in history, and later writes only in the log."""
        with self.start(*flags, trial=trial) as member:
            member.put("old", SLICE)
            member.put("old", "checkpointed")
            assert member.stop(signal.SIGTERM) == 0
        with self.start(*flags, trial=trial) as member:
            member.put("logged", "logged")
            self.settle(member, trial, "sync data/wal/wal.seals")

    def run(self, trial: Trial) -> None:
        with self.start(*self.flags, trial=trial) as member:
            self.work(member, trial)

    def work(self, member: Program, trial: Trial) -> None:
        member.put("first", "first")
        self.settle(member, trial, *self.landmarks)
        member.put("last", "last")
        self.settle(member, trial)

    def settle(self, member: Program, trial: Trial, *landmarks: str) -> None:
        def is_settled() -> bool:
            seen = {f"{it.kind} {it.path}" for it in trial.points}
            is_done = trial.has_fired or seen.issuperset(landmarks)
            return is_done and time.monotonic() > trial.active_at + QUIET

        member.until(f"the operations {landmarks}", is_settled)

    def await_purge(self, member: Program) -> None:
        def is_done() -> bool:
            return bool(member.request("GET", "/admin/status")[0]["purge"]["stage"] == "done")

        member.until("the end of the purge", is_done)

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        """Checks the next start. `is_copy` means that the other members no longer match it."""
        with self.start(*self.flags, trial=trial) as member:
            member.check(promise)
            member.put("next", "next")


class FirstStart(Scenario):
    landmarks = ["rename data/version", "rename data/birth", "sync data/wal/wal.seals"]


class Checkpoint(Scenario):
    """Also switches, trims and recycles WAL segments, and closes and trims history slices."""

    landmarks = ["rename data/history/slice.*", "remove data/history/slice.*"]

    def prepare(self, trial: Trial) -> None:
        self.populate(trial)

    def run(self, trial: Trial) -> None:
        trial.is_armed = False
        with self.start(trial=trial) as member:
            member.put("first", "first")
            self.settle(member, trial)
            trial.is_armed = True
            for letter in "abc":
                member.put(letter, letter * 400_000)
            self.settle(member, trial, *self.landmarks[:1])
            member.put("last", "last")
            self.settle(member, trial)
            if member.stop(signal.SIGTERM):
                raise Exited("the shutdown failed")


class Random(Scenario):
    """Puts and deletes of random sizes, between restarts and merges of the tables."""

    # Stored in a row, in a value file, closing a slice, and half of a checkpoint.
    sizes = [1, 900, 1_100, 40_000, 500_000]

    def run(self, trial: Trial) -> None:
        rng = random.Random(self.seed)
        trial.is_armed = False
        for _ in range(2):
            with self.start(trial=trial) as member:
                member.check(trial.promise)
                self.settle(member, trial)
                trial.is_armed = True
                for step in range(12):
                    value = f"{step}-" + rng.choice("abcdef") * rng.choice(self.sizes)
                    member.put(rng.choice("abcd"), value if rng.random() < 0.8 else None)
                    if rng.random() < 0.1:
                        member.request("POST", "/admin/purge", '{"revision":"now"}')
                        self.await_purge(member)
                self.settle(member, trial)
                if rng.random() < 0.5 and member.stop(signal.SIGTERM):
                    raise Exited("the shutdown failed")


class Upgrade(Scenario):
    """From a directory of the first release, which is in cluster format 1 and needs a login."""

    landmarks = ["rename data/version"]
    release = "db3e498"

    def prepare(self, trial: Trial) -> None:
        run("tar", "-xf", DATA_DIRS / f"{self.release}-killed.tar.gz", "-C", self.root, "data")
        trial.promise = Promise({"last": frozenset(["last"])})

    def name(self, number: int) -> str:
        return "default"

    def start(self, *flags: str, trial: Trial | None = None, number: int = 0) -> Program:
        member = super().start(*flags, trial=trial, number=number)
        member.headers = {"Authorization": f"Basic {b64('root:secret')}"}
        return member

    def work(self, member: Program, trial: Trial) -> None:
        member.put("new", "new")
        self.settle(member, trial, *self.landmarks)


class Activation(Upgrade):
    """From 0.6.0 to cluster format 6, with large values in the tables, in history and in the log."""

    release = "42133de8"

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        with self.start("--cluster-format=5", trial=trial) as member:
            member.put("saved", "s" * 2_000)
            assert member.stop(signal.SIGTERM) == 0
        with self.start("--cluster-format=5", trial=trial) as member:
            member.put("logged", "l" * 2_000)

    def run(self, trial: Trial) -> None:
        with self.start(trial=trial) as member:
            self.work(member, trial)
            member.put("saved", "n" * 2_000)
            if member.stop(signal.SIGTERM):
                raise Exited("the shutdown failed")


class Purge(Scenario):
    landmarks = ["rename data/purged"]
    secret = "q7Vd2LxN9bTf4KmZ"

    def prepare(self, trial: Trial) -> None:
        with self.start(trial=trial) as member:
            member.put("secret", self.secret)
            member.put("old", SLICE)
            assert member.stop(signal.SIGTERM) == 0
        self.populate(trial)
        # What a continuous backup leaves. The start deletes it, but need not sync that.
        (self.data / "backup-log").mkdir()
        (self.data / "backup-log/v1.0.0").write_text(self.secret)

    def run(self, trial: Trial) -> None:
        trial.is_armed = False
        with self.start(trial=trial) as member:
            member.put("secret", "replaced")
            self.settle(member, trial)
            assert len(self.copies()) >= 3, "the log, the tables and history hold the secret"
            trial.is_armed = True
            member.request("POST", "/admin/purge", '{"revision":"now"}')
            trial.add_fact("accepted")
            self.await_purge(member)
            trial.add_fact("erased")
            self.work(member, trial)

    def copies(self) -> list[str]:
        secret = self.secret.encode()
        return [name for name, file in read_image(self.root) if file and secret in file.data]

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        assert "erased" not in promise.facts or not self.copies(), f"not erased: {self.copies()}"
        with self.start(trial=trial) as member:
            member.check(promise)
            member.put("next", "next")
            if "accepted" in promise.facts:
                self.await_purge(member)
        assert "accepted" not in promise.facts or not self.copies(), f"kept: {self.copies()}"


class Lagging(Scenario):
    """m0 lacks the key `missed`, and gets it from m1. Every later write needs m0's disk."""

    def run(self, trial: Trial) -> None:
        with self.start(*self.flags, trial=trial) as member, self.start(*self.flags, number=1):
            self.work(member, trial)

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        values = {"missed"} if not is_copy or promise.has("first") else {"missed", None}
        promise = replace(promise, values=promise.values | {"missed": frozenset(values)})
        if is_copy:
            # Alone, so that m1 cannot supply what the disk has lost.
            with self.start(*self.flags, "--force-new-cluster") as member:
                member.check(promise)
            return
        with self.start(*self.flags, trial=trial) as member, self.start(*self.flags, number=1):
            member.check(promise)
            member.put("next", "next")


class Snapshot(Lagging):
    """m2 stays down."""

    landmarks = ["rename data/history/slice.*", "rename data/CURRENT", "remove data/tables.1"]
    size = 3

    def prepare(self, trial: Trial) -> None:
        with self.start(number=1) as other, self.start(number=2):
            with self.start(trial=trial) as member:
                member.put("old", "old")
                assert member.stop(signal.SIGTERM) == 0
            # The large value fills a WAL segment, so that the log is trimmed on disk.
            for value in ["m" * (1 << 20), "missed", SLICE, "missed"]:
                other.put("missed", value)
            assert other.stop(signal.SIGTERM) == 0

    def run(self, trial: Trial) -> None:
        trial.is_armed = False
        with self.start(trial=trial) as member:
            member.await_output("member started")
            self.settle(member, trial)
            trial.is_armed = True
            with self.start(number=1):
                self.work(member, trial)


class Join(Lagging):
    """The first start of a member that was added to m1."""

    landmarks = ["rename data/ticket"]
    paths = r"data(/(ticket|birth|version)(\.new)?)?"
    flags = ["--initial-cluster-state=existing"]
    size = 2

    def prepare(self, trial: Trial) -> None:
        with self.start(f"--initial-cluster=m1={self.peer(1)}", number=1) as other:
            other.put("missed", "missed")
            other.request("POST", "/v2/members", f'{{"peerURLs":["{self.peer(0)}"]}}')

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        if not is_copy:
            super().verify(promise, trial)
            return
        # A learner need not hold the writes, but it must keep the ID that m1 has given to it.
        with self.start(*self.flags) as member:
            joining = "" if promise.has("first") else "|joining an existing cluster"
            member.await_output(f"member started{joining}")


class Force(Scenario):
    """The survivor of two members. A start without the flag finishes a change that has begun."""

    landmarks = ["rename data/force-new-cluster", "remove data/force-new-cluster"]
    flags = ["--force-new-cluster", f"--bump-revision={BUMP}"]
    size = 2

    def prepare(self, trial: Trial) -> None:
        with self.start(number=1):
            with self.start(trial=trial) as member:
                member.put("old", "checkpointed")
                assert member.stop(signal.SIGTERM) == 0
            with self.start(trial=trial) as member:
                member.put("logged", SLICE)
                member.put("logged", "logged")
                self.settle(member, trial, "sync data/wal/wal.seals")
        with self.start() as member:
            self.old = self.recovered(member)
        trial.promise = replace(trial.promise, index=BUMP)

    def recovered(self, member: Program) -> dict[str, str]:
        member.await_output("member started")
        return dict(re.findall(r'"(cluster|applied|entries|hash)":"?([\w@]+)', member.output()))

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        with self.start(trial=trial) as member:
            found = self.recovered(member)
            if found["cluster"] != self.old["cluster"]:
                member.check(promise)
                member.put("next", "next")
                return
        assert found == self.old, f"a changed member kept its cluster: {found}, was {self.old}"
        assert not promise.has("first"), "the new cluster had served"
        if not is_copy:
            super().verify(promise, trial)


class ResumedForce(Force):
    """The start without the flag after a kill in the middle of the change."""

    landmarks = ["remove data/force-new-cluster"]
    paths = r"data/[^/]+"
    flags = []

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        trial.counts.clear()
        trial.point, trial.fault = Point("quorate", "create", "data/birth.new", 1), "kill"
        with self.start(*Force.flags, trial=trial) as member:
            assert member.child.wait(TIMEOUT) == -signal.SIGKILL


class GoBack(Force):
    """m0 is forced after m1 has replaced their cluster. It must never resume the old cluster."""

    landmarks = [*Force.landmarks, "remove data/replaced"]

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        replacing = ["--force-new-cluster", f"--replaces-cluster={self.old['cluster']}"]
        with self.start(*replacing, number=1) as successor, self.start() as member:
            assert member.child.wait(TIMEOUT) == 1
            _, headers = successor.request("GET", "/v2/keys/")
        self.flags = ["--force-new-cluster", f"--replaces-cluster={headers['X-Etcd-Cluster-Id']}"]
        trial.promise = replace(trial.promise, index=int(headers["X-Etcd-Index"]))

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        with self.start(trial=trial) as member:
            try:
                member.check(promise)
                member.put("next", "next")
                return
            except Exited:
                assert "has replaced this member's cluster" in member.output()
                assert not promise.has("first"), "the new cluster had served"
        Scenario.verify(self, promise, trial)


class LoneForce(Scenario):
    """A lone member keeps its cluster, so a start without the flag must work at every point."""

    paths = r"data/wal.*"
    flags = Force.flags

    def prepare(self, trial: Trial) -> None:
        self.populate(trial)

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        with self.start(trial=trial) as member:
            member.check(promise)
            member.put("next", "next")


class Restore(Scenario):
    """`quoratectl snapshot restore`. Only an unfinished one may be refused."""

    landmarks = ["rename data/pending-restore"]

    def prepare(self, trial: Trial) -> None:
        self.backup = new_directory() / "backup"
        self.ctl = f"{self.server}ctl"
        with self.start(trial=trial) as member:
            member.put("old", "old")
            endpoint = f"--endpoints=http://127.0.0.1:{member.port}"
            run(self.ctl, endpoint, "snapshot", "save", self.backup)
        write_image(self.root, ())
        trial.promise = replace(trial.promise, index=BUMP)

    def restore(self) -> list[str]:
        options = [f"--data-dir={self.data}", f"--bump-revision={BUMP}"]
        return [self.ctl, "snapshot", "restore", str(self.backup), *options]

    def run(self, trial: Trial) -> None:
        with Program(self.restore(), trial=trial) as command:
            if command.child.wait(TIMEOUT):
                raise Exited("the restore failed")
        trial.add_fact("restored")

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        is_finished = "restored" in promise.facts or promise.has("next")
        if not is_finished and not any(file and file.size for _, file in read_image(self.root)):
            return  # The restore has not begun, or has removed its files.
        with self.start(trial=trial) as member:
            try:
                member.check(promise)
                member.put("next", "next")
            except Exited:
                if is_finished:
                    raise
                member.check_refusal(member.child.returncode, member.output(), str(self.data))


class RestoredStart(Restore):
    landmarks = ["rename data/version", "remove data/pending-restore"]

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        run(*self.restore())

    run = Scenario.run
    verify = Scenario.verify


class ForcedRestore(RestoredStart):
    """The restored member of two serves alone."""

    flags = ["--force-new-cluster"]

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        self.size = 2


class Swap(Scenario):
    """`--import-etcd-data` on the directory of a killed etcd."""

    landmarks = ["rename data/quorate", "remove data/quorate/etcd-passwords"]
    flags = ["--import-etcd-data"]

    def etcd(self, number: int) -> Program:
        return Program(["etcd", *self.placement(number)], self.ports[2 * number])

    def etcd_put(self, etcd: Program, key: str) -> None:
        etcd.request("POST", "/v3/kv/put", f'{{"key":"{b64("/" + key)}","value":"{b64(key)}"}}')

    def prepare(self, trial: Trial) -> None:
        with self.etcd(0) as etcd:
            self.etcd_put(etcd, "old")
        trial.promise = Promise({"old": frozenset(["old"])})
        self.shrink()

    def shrink(self) -> None:
        """Cuts off the 64 MB that etcd preallocates."""
        for path in [*self.root.glob("*/member/wal/*"), *self.others.glob("*/member/wal/*")]:
            with path.open("r+b") as file:
                file.truncate(1 << 16)

    def verify(self, promise: Promise, trial: Trial | None = None, is_copy: bool = False) -> None:
        super().verify(promise, trial)
        etcd_files = {it for it in self.image if it[0].startswith("data/member")}
        assert etcd_files <= set(read_image(self.root)), "etcd's files were changed"


class SwappedStart(Swap):
    """A later start, which must not take the directory for an unconverted or unused one."""

    landmarks = ["sync data/quorate/wal/wal.seals"]
    paths = r"data(/member.*|/quorate[^/]*(/[^/]+)?)?"

    def prepare(self, trial: Trial) -> None:
        super().prepare(trial)
        with self.start(*self.flags, trial=trial) as member:
            member.put("swapped", "swapped")
            self.settle(member, trial, *Swap.landmarks)


class SwapAdoption(Lagging, Swap):
    """The swap of two members, in which m0 replaces its conversion by the newer one of m1."""

    landmarks = ["rename data/quorate.discarded", *Swap.landmarks]
    paths = r"data(/quorate[^/]*)?"
    size = 2

    def prepare(self, trial: Trial) -> None:
        with self.etcd(0) as etcd, self.etcd(1):
            self.etcd_put(etcd, "old")
        self.shrink()
        older = read_image(self.root)
        with self.etcd(0), self.etcd(1) as etcd:
            self.etcd_put(etcd, "missed")
        self.shrink()
        write_image(self.root, older)
        trial.promise = Promise({"old": frozenset(["old"])})


SCENARIOS: dict[str, type[Scenario]] = {
    "first-start": FirstStart,
    "join": Join,
    "checkpoint": Checkpoint,
    "random": Random,
    "snapshot": Snapshot,
    "upgrade": Upgrade,
    "activation": Activation,
    "purge": Purge,
    "restore": Restore,
    "restored-start": RestoredStart,
    "forced-restore": ForcedRestore,
    "force": Force,
    "resumed-force": ResumedForce,
    "go-back": GoBack,
    "lone-force": LoneForce,
    "swap": Swap,
    "swap-adoption": SwapAdoption,
    "swapped-start": SwappedStart,
}
