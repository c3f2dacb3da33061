#!/usr/bin/env python3
"""Checks that the Makefile selects the tests that it claims to run. `make test` and `make test-rest` run it.

For the given make targets, every test filter and every `--skip` must match a test. Without arguments it checks all targets, and
also that some target runs every test program and every ignored test. Fixtures and measurements are exempt: their `#[ignore]` reason
starts with "fixture" or "measurement".
"""
import json
import re
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGETS = ["test", "test-rest", "test-release", "soak", "upgrade-test", "vm-test", "snapshots"]
IGNORED = re.compile(r'#\[ignore(?: = "([^"]*)")?\]\s*(?:#\[.*\]\s*)*(?:async )?fn (\w+)')


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True, text=True).stdout


def invocations(targets: list[str]) -> list[tuple[tuple[str, ...], list[str]]]:
    """Returns the cargo command and the harness arguments of each recipe line that runs tests."""
    found: list[tuple[tuple[str, ...], list[str]]] = []
    for line in output("make", "--dry-run", *targets).splitlines():
        command = re.search(r"\S*cargo test .*", line)
        if command and "--no-run" not in line:
            cargo, _, harness = command[0].partition(" -- ")
            found.append((tuple(shlex.split(cargo)), shlex.split(harness)))
    return found


@cache
def tests(cargo: tuple[str, ...], only_ignored: bool) -> set[str]:
    listing: str = output(*cargo, "--quiet", "--", "--list", *["--ignored"] * only_ignored)
    return set(re.findall(r"^(\S+): test$", listing, re.M))


def check(targets: list[str], is_complete: bool) -> list[str]:
    problems: list[str] = []
    programs: set[str] = set()
    ignored_but_run: set[str] = set()
    for cargo, harness in invocations(targets):
        programs.update(name for flag, name in zip(cargo, cargo[1:]) if flag == "--test")
        for before, word in zip(["", *harness], harness):
            if word.startswith("-"):
                continue
            ignored: set[str] = tests(cargo, True)
            candidates: set[str] = ignored if "--ignored" in harness else tests(cargo, False) - ignored
            matches: set[str] = {name for name in candidates if word in name}
            if not matches:
                problems.append(f"the filter `{word}` matches no test of `{' '.join(cargo)}`")
            if "--ignored" in harness and before != "--skip":
                ignored_but_run.update(name.rsplit("::", 1)[-1] for name in matches)
    if not is_complete:
        return problems
    for package in json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1"))["packages"]:
        missing: set[str] = {target["name"] for target in package["targets"] if target["kind"] == ["test"]} - programs
        problems += [f"no make target runs the test program `{name}`" for name in missing]
        for file in (file for part in ("src", "tests") for file in Path(package["manifest_path"]).parent.glob(f"{part}/**/*.rs")):
            for reason, name in IGNORED.findall(file.read_text()):
                if not reason.startswith(("fixture", "measurement")) and name not in ignored_but_run:
                    problems.append(f"no make target runs the ignored test `{name}` in {file.relative_to(ROOT)}")
    return problems


if __name__ == "__main__":
    sys.exit("\n".join(check(sys.argv[1:] or TARGETS, not sys.argv[1:])) or None)
