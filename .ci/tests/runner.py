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
for name in $(compgen -A function gate_); do eval "$name() { fake_gate; }"; done
"""
QUICK = {"format", "tests", "simulator_tests", "lint"}


def listed(name):
    script = f'source .ci/tiers.sh; echo "${{{name}[@]}}"'
    return subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).split()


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


class Tiers(unittest.TestCase):
    def test_every_gate_is_in_a_tier_or_is_a_documented_tool(self):
        scripts = "".join(path.read_text() for path in ROOT.glob(".ci/*.sh"))
        defined = re.findall(r"^gate_(\w+)\(\)", scripts, re.MULTILINE)
        self.assertCountEqual(listed("release_tier") + listed("tool_gates"), defined)
        self.assertLess(set(listed("quick_tier")), set(listed("landing_tier")))
        manual = (ROOT / "docs/contributing.md").read_text()
        tools = manual.split("# Tools\n")[1].split("\n#")[0]
        self.assertEqual([it for it in listed("tool_gates") if f"`{it}`" not in tools], [])


class Runs(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        self.append(".ci/tiers.sh", FAKE_GATES)
        self.append(".gitignore", "/target")
        for name in ["core/src/lib.rs", "server/src/lib.rs", "docs/recipes.md", "target/ran"]:
            self.append(name, "")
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
        others = set(listed(f"{tier}_tier")) - set(passed)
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
        release = listed("release_tier")
        rest = set(release[release.index("instructions") :])
        self.assertEqual(self.not_passed("release"), rest)
        self.assertEqual(self.run_gates("release"), rest)

        self.append("docs/recipes.md", "edited")
        readers = {"manual", "tests", "manual_examples", "recipes", "console", "install"}
        readers |= {"released_scripts", *listed("machine_gates")}
        self.assertEqual(self.not_passed("release"), readers)
        self.append("server/src/lib.rs", "edited")
        simulator = {"simulator_tests", "sweep", *listed("release_simulator_gates")}
        self.assertEqual(self.not_passed("release"), set(release) - simulator)
        self.append("core/src/lib.rs", "edited")
        self.assertEqual(self.not_passed("release"), set(release))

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
