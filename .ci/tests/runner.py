"""Tests .ci/run with its real tiers and inputs, in a small repository whose gates are fakes."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# A fake gate records that it ran, and then runs the test's script for it, if there is one.
FAKE_GATES = """
fake_gate() {
    echo "$gate" >>target/ran
    [ ! -e "target/$gate.sh" ] || source "target/$gate.sh"
}
for name in "${all_gates[@]}"; do command_of[$name]=fake_gate; done
"""
QUICK = {"format", "tests", "simulator_tests", "lint"}
TIERS = {"quick": "quick", "landing": "quick|landing", "release": "quick|landing|release"}


def shell(script):
    scripts = "".join(f"source .ci/{it}.sh; " for it in ["lib", "results", "tiers", "gates"])
    return subprocess.check_output(["bash", "-ec", scripts + script], cwd=ROOT, text=True)


def listed(tier, lane=""):
    return shell(f"list_gates '{TIERS.get(tier, tier)}' {lane}").split()


def with_imports(script):
    """The script and the files of server/tests that it imports, directly or not."""
    found, pending = set(), [script]
    while pending:
        path = pending.pop()
        if path.is_file() and path not in found:
            found.add(path)
            for module in re.findall(r"(?m)^(?:from|import) ([\w.]+)", path.read_text()):
                name = module.replace(".", "/") + ".py"
                pending += [path.parent / name, ROOT / "server/tests" / name]
    return {str(it.relative_to(ROOT)) for it in found}


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes() != b""
    except OSError:
        return False


class Table(unittest.TestCase):
    def test_every_gate_function_has_a_row(self):
        scripts = "".join(path.read_text() for path in ROOT.glob(".ci/*.sh"))
        defined = re.findall(r"^(gate_\w+)\(\)", scripts, re.MULTILINE)
        named = re.findall(r"\bgate_\w+", shell('echo "${command_of[@]}"'))
        self.assertCountEqual(named, defined)

    def test_every_tool_is_documented(self):
        manual = (ROOT / "CONTRIBUTING.md").read_text()
        tools = manual.split("# Tools\n")[1].split("\n#")[0]
        self.assertEqual([it for it in listed("tool") if f"`{it}`" not in tools], [])

    def test_every_input_exists(self):
        inputs = set(shell('echo "${inputs_of[*]}"').split())
        script = "".join(f"; list_input '{it}' | grep . >/dev/null || echo '{it}'" for it in inputs)
        self.assertEqual(shell(f"scan_tree{script}"), "")

    def test_the_scripts_that_a_gate_names_are_among_its_inputs(self):
        each = 'list_code "$it"; echo @@; list_inputs "$it" | cut -f 2; echo @@'
        gates = listed("release")
        parts = shell(f"scan_tree; for it in {' '.join(gates)}; do {each}; done").split("@@\n")
        checked = set()
        for gate, code, inputs in zip(gates, parts[0::2], parts[1::2], strict=False):
            code = re.sub(r"\$(interop|i)/", "server/tests/interop/", code)
            code = re.sub(r"\$t/", "server/tests/", code)
            code = re.sub(r"with_old_and_new_etcd (?=\w+/)", "server/tests/interop/", code)
            code = re.sub(r"in_guest (\w+)", r"server/tests/dist/\1.py", code)
            names = re.findall(r"(?<![\w/])(?:server/tests|benches)/[\w./-]+", code)
            files = set().union(*(with_imports(ROOT / name) for name in names))
            self.assertEqual(files - set(inputs.split()), set(), gate)
            checked |= files
        self.assertGreater(len(checked), 50)


class Runs(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        self.append(".ci/gates.sh", FAKE_GATES)
        self.append(".gitignore", "/target")
        for name in ["core/src/lib.rs", "server/src/lib.rs", "docs/clients.md", "target/ran"]:
            self.append(name, "")
        self.append("server/src/console/runbooks.rs", '"backup.md",')
        for program, script in [("rustc", "echo 1.0"), ("cargo", "echo cargo >>target/ran")]:
            self.append(f"target/bin/{program}", f"#!/bin/sh\n{script}").chmod(0o755)
        self.environment = {
            "HOME": self.root / "target",
            "TMPDIR": self.root / "target",
            "PATH": f"{self.root}/target/bin:{os.environ['PATH']}",
        }
        self.execute("git", "init").check_returncode()
        self.commit()

    def append(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            print(text, file=file)
        return path

    def execute(self, *command, **variables):
        env = self.environment | variables
        return subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True)

    def commit(self):
        self.execute("git", "add", "--all").check_returncode()
        author = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        self.execute("git", *author, "commit", "--message=test").check_returncode()

    def run_gates(self, *arguments, status=0, **variables):
        """Returns the gates that ran, none of which may have run twice."""
        (self.root / "target/ran").write_text("")
        done = self.execute(".ci/run", *arguments, **variables)
        self.output = done.stdout + done.stderr
        self.assertEqual(done.returncode, status, self.output)
        ran = (self.root / "target/ran").read_text().split()
        self.assertCountEqual(ran, set(ran))
        return set(ran)

    def not_passed(self, tier):
        done = self.execute(".ci/run", tier, "--status")
        passed = re.findall(r"^(\w+) +passed +\d+ +\d+$", done.stdout, re.MULTILINE)
        others = set(listed(tier)) - set(passed)
        self.assertEqual(done.returncode, 1 if others else 0)
        return others

    def interrupt(self, tier, gate, how):
        """Sends a signal to a run while `gate` runs, and waits until that has stopped too."""
        hang = "timeout 600 sh -c 'echo $$ >target/new; mv target/new target/pid; exec sleep 600'"
        script, pid = self.append(f"target/{gate}.sh", hang), self.root / "target/pid"
        options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        run = subprocess.Popen([".ci/run", tier], cwd=self.root, env=self.environment, **options)
        wait_until(pid.exists)
        run.send_signal(how)
        self.assertNotEqual(run.wait(), 0)
        wait_until(lambda: not is_running(int(pid.read_text())))
        script.unlink()
        pid.unlink()

    def test_a_killed_release_continues_and_an_edit_outdates_only_its_readers(self):
        self.interrupt("release", "instructions", signal.SIGKILL)
        release = listed("release")
        rest = set(release[release.index("instructions") :])
        self.assertEqual(self.not_passed("release"), rest)
        self.assertEqual(self.run_gates("release"), rest)

        everything = {"lint_scripts", "manual", "tests", "packaging"}
        compiling = {"format", "test_tiers", "build", "workspace_tests", "rustdoc", "dependencies"}
        simulator = {"mutants_apply", *listed("release", "simulator")}
        without_rust = {"lint_go", "lint_javascript", "runner", "advisories"}
        kubeadm = {"machines_kubeadm"}
        edits = {
            "docs/clients.md": everything | {"manual_examples"},
            "docs/backup.md": everything | {"manual_examples", "console"} | kubeadm,
            "server/tests/interop/patroni/dcs.py": everything | {"runner", "v3_clients"},
            "fuzz/src/lib.rs": everything | compiling | {"lint"},
            "server/src/lib.rs": set(release) - without_rust - simulator,
            "server/new/src/lib.rs": set(release) - without_rust - simulator,
            "core/src/lib.rs": set(release) - without_rust,
        }
        for name, readers in edits.items():
            self.append(name, "edited")
            self.assertEqual(self.not_passed("release"), readers, name)
            self.execute("sh", "-c", "git checkout . && git clean -fd").check_returncode()

    def test_an_edit_of_a_function_or_a_row_outdates_the_gates_that_reach_it(self):
        gates = ["recipes", "monitoring", "health"]
        edits = [
            (".ci/v3.sh", "gate_monitoring() {", "\n    # A comment.", set()),
            (".ci/v3.sh", "gate_monitoring() {", "\n    :", {"monitoring"}),
            (".ci/v3.sh", "from_npm() {", "\n    :", {"recipes"}),
            (".ci/gates.sh", "-- gate_health", " argument", {"health"}),
            (".ci/v3.sh", "interop=server/tests/interop", "/.", set(gates)),
        ]
        for name, place, addition, outdated in edits:
            self.run_gates(*gates)
            path = self.root / name
            path.write_text(path.read_text().replace(place, place + addition))
            rows = self.execute(".ci/run", *gates, "--status").stdout
            self.assertEqual(set(re.findall(r"(?m)^(\w+) +not run", rows)), outdated, place)

    def test_a_gate_that_could_not_check_has_not_passed(self):
        self.append("target/lint.sh", "not_checked the database is missing")
        self.assertEqual(self.run_gates("quick", status=2), QUICK)
        self.assertEqual(self.run_gates("quick", status=2), {"lint"})
        self.run_gates("quick", "--status", status=2)
        self.assertRegex(self.output, r"lint +not checked .* the database is missing")
        self.append("target/format.sh", "false")
        self.run_gates("lint", "format", status=1)

    def test_a_signal_stops_the_gates_of_a_tier_and_named_ones(self):
        for name, how in itertools.product(["quick", "tests"], [signal.SIGTERM, signal.SIGKILL]):
            self.interrupt(name, "tests", how)
            self.assertIn("tests", self.not_passed("quick"))

    def test_a_changed_input_repeats_a_gate(self):
        self.assertEqual(self.run_gates("quick"), QUICK)
        source = self.root / "core/src/lib.rs"
        changes = {
            "an edit": lambda: source.write_text("x"),
            "a new mode": lambda: source.chmod(0o755),
            "an untracked file": lambda: self.append("core/new file", ""),
            "a deleted file": source.unlink,
            "another compiler": lambda: self.append("target/bin/rustc", "echo 2.0"),
        }
        for name, change in changes.items():
            change()
            self.assertEqual(self.run_gates("quick"), QUICK, name)
        self.commit()
        self.assertEqual(self.run_gates("quick"), set())

    def test_ci_reuses_no_result(self):
        self.run_gates("quick")
        self.assertEqual(self.run_gates("quick", CI="true"), QUICK)

    def test_a_run_with_an_override_counts_for_no_other(self):
        for _ in range(2):
            self.assertEqual(self.run_gates("quick", QUORATE_BINARY="other"), QUICK)
        self.assertEqual(self.not_passed("quick"), QUICK)

    def test_a_failure_replaces_a_pass_and_is_repeated(self):
        self.run_gates("quick")
        self.append("target/lint.sh", "echo the reason; false; true")
        self.assertEqual(self.run_gates("lint", status=1), {"lint"})
        self.assertEqual(self.run_gates("quick", status=1), {"lint"})
        self.assertIn("the reason", self.output)

    def test_a_failure_is_still_shown_after_a_pass_on_the_same_tree(self):
        script = self.append("target/lint.sh", "echo the reason; false")
        self.run_gates("lint", status=1)
        script.unlink()
        for arguments in [["lint"], ["lint", "--status"]]:
            self.run_gates(*arguments)
            log = re.search(r"lint +passed .* FAILED before on this tree: (.*)", self.output)[1]
            self.assertIn("the reason", (self.root / log).read_text())
        self.append("server/src/lib.rs", "fixed")
        self.run_gates("lint")
        self.assertNotIn("FAILED", self.output)
        self.assertTrue((self.root / log).exists())

    def test_failed_seeds_are_repeated_until_they_pass(self):
        def sweeps(simulator, status):
            (self.root / "target/fresh_seeds.sh").write_text(
                f"simulator={simulator}; sweep_fresh_seeds"
            )
            self.run_gates("fresh_seeds", status=status)
            return set(re.findall(r"1000 seeds from (\d+)", self.output))

        failed = sweeps("false", 1)
        self.assertEqual(len(failed), 1)
        self.append("core/src/lib.rs", "edited")
        self.assertEqual(sweeps("false", 1), failed)
        self.assertGreater(sweeps("true", 0), failed)
        self.assertFalse(sweeps("true", 0) & failed)

    def test_an_edit_during_a_run_fails_it_even_if_it_is_undone(self):
        self.append("target/lint.sh", "echo x >server/src/lib.rs; echo >server/src/lib.rs")
        self.run_gates("lint", status=1)
        self.assertIn("server/src/lib.rs changed while it ran", self.output)
        self.assertIn("lint", self.not_passed("quick"))

    def test_an_edit_after_a_gate_has_passed_fails_the_run(self):
        self.append("target/sweep.sh", "touch server/new")
        self.run_gates("lint", "sweep", status=1)
        self.assertRegex(self.output, r"lint +outdated .*\nsweep +passed")

    def test_two_runs_of_a_gate_take_turns(self):
        self.append("target/lint.sh", "! flock --nonblock target/ci/lint/lock true")
        self.run_gates("lint")

    def test_a_copy_that_git_ignores_is_refused(self):
        shutil.copytree(self.root / ".ci", self.root / "target/copy/.ci")
        self.assertIn("must be a git checkout", self.execute("target/copy/.ci/run").stderr)

    def test_gates_build_their_programs_once_in_each_run(self):
        for gate in ["browser", "console"]:
            self.append(f"target/{gate}.sh", 'need_server; echo "$quorate"')
        for _ in range(2):
            self.assertIn("cargo", self.run_gates("browser", "console"))
        self.append("target/bin/cargo", "exit 1")
        self.run_gates("browser", status=1)
        self.append("target/http3.sh", 'echo "$quorate"')
        self.run_gates("http3", status=1)

    def test_bad_arguments_run_nothing(self):
        for arguments in [["lint", "absent"], ["quick", "lint"], ["--stats"], [""]]:
            self.assertEqual(self.run_gates(*arguments, status=1), set())


if __name__ == "__main__":
    unittest.main()
