#!/usr/bin/env python3
"""Checks that the Makefile selects the tests that it claims to run. `make test` and `make test-rest` run it.

For the given make targets, every test filter and every `--skip` must match a test. Without arguments it checks all
targets, and also that some target runs every test. Fixtures and measurements are exempt: their `#[ignore]` reason
starts with "fixture" or "measurement".
"""

import json
import re
import shlex
import subprocess
import sys
from functools import cache
from itertools import pairwise
from pathlib import Path

ROOT: Path = Path(__file__).resolve().parent.parent
TARGETS: list[str] = ["test", "test-rest", "test-release", "soak", "upgrade-test", "vm-test", "snapshots"]
EXEMPT: re.Pattern[str] = re.compile(r'#\[ignore = "(?:fixture|measurement).*\s*(?:#\[.*\s*)*(?:async )?fn (\w+)')


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True, text=True).stdout


def invocations(targets: list[str]) -> list[tuple[tuple[str, ...], list[str]]]:
    """Returns the cargo command and the harness arguments of each recipe line that runs tests on a current kernel."""
    found: list[tuple[tuple[str, ...], list[str]]] = []
    for line in output("make", "--dry-run", "KERNEL_IS_OLD=", *targets).splitlines():
        command = re.search(r"\S*cargo test .*", line)
        if command and "--no-run" not in line:
            cargo, _, harness = command[0].partition(" -- ")
            found.append((tuple(shlex.split(cargo)), shlex.split(harness)))
    return found


@cache
def tests(cargo: tuple[str, ...], *options: str) -> set[str]:
    return set(re.findall(r"^(\S+): test$", output(*cargo, "--quiet", "--", "--list", *options), re.MULTILINE))


def check(targets: list[str], is_complete: bool) -> list[str]:
    problems: list[str] = []
    programs: set[str] = set()
    existing: set[str] = set()
    selected: set[str] = set()
    for cargo, harness in invocations(targets):
        programs.update(name for flag, name in pairwise(cargo) if flag == "--test")
        existing |= tests(cargo)
        ignored = tests(cargo, "--ignored")
        candidates = ignored if "--ignored" in harness else tests(cargo) - ignored
        selected |= candidates & tests(cargo, *harness)
        problems += [
            f"the filter `{word}` matches no test of `{' '.join(cargo)}`"
            for word in harness
            if not word.startswith("-") and not any(word in name for name in candidates)
        ]
    if not is_complete:
        return problems
    exempt: set[str] = set()
    for package in json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1"))["packages"]:
        missing = {target["name"] for target in package["targets"] if target["kind"] == ["test"]} - programs
        problems += [f"no make target runs the test program `{name}`" for name in missing]
        for part in ("src", "tests"):
            for file in Path(package["manifest_path"]).parent.glob(f"{part}/**/*.rs"):
                exempt.update(EXEMPT.findall(file.read_text()))
    forgotten = sorted(name for name in existing - selected if name.split("::")[-1] not in exempt)
    return problems + [f"no make target runs the test `{name}`" for name in forgotten]


if __name__ == "__main__":
    sys.exit("\n".join(check(sys.argv[1:] or TARGETS, not sys.argv[1:])) or None)
