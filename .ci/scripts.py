#!/usr/bin/env python3
"""Lints the shell and Python scripts, except those in .ci/exempt-scripts.txt. `make lint-quick` runs this script.

It finds scripts by their name or shebang. ShellCheck checks shell scripts, Ruff checks Python files, and mypy checks the
Python files that are not tests.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

EXEMPT_LIST: Path = Path(".ci/exempt-scripts.txt")
SKIPPED_DIRECTORIES: set[str] = {".git", "target"}
TEST_DIRECTORIES: set[str] = {"tests", "cluster-tests"}
SHELL_SHEBANG: re.Pattern[bytes] = re.compile(rb"#!.*\b(sh|bash|dash|ksh)\b")
PYTHON_SHEBANG: re.Pattern[bytes] = re.compile(rb"#!.*\bpython")
# The linters are in the same virtual environment as the interpreter.
LINTERS: Path = Path(sys.executable).parent


def files() -> Iterator[Path]:
    for folder, folders, names in os.walk("."):
        folders[:] = sorted(set(folders) - SKIPPED_DIRECTORIES)
        yield from (path for name in sorted(names) if (path := Path(folder, name)).is_file())


def is_script(path: Path, suffixes: set[str], shebang: re.Pattern[bytes]) -> bool:
    with path.open("rb") as file:
        return path.suffix in suffixes or shebang.match(file.readline(200)) is not None


def is_test(path: Path) -> bool:
    return path.name.startswith("test_") or not TEST_DIRECTORIES.isdisjoint(path.parts)


def passes(command: list[str | Path], paths: list[Path]) -> bool:
    return not paths or subprocess.run([*command, *paths], check=False).returncode == 0


def main() -> int:
    exempt: set[Path] = {Path(line) for line in EXEMPT_LIST.read_text().splitlines() if not line.startswith("#")}
    gone: list[Path] = sorted(path for path in exempt if not path.is_file())
    for path in gone:
        print(f"{EXEMPT_LIST}: {path} does not exist; remove it from the list", file=sys.stderr)
    checked: list[Path] = [path for path in files() if path not in exempt]
    shell: list[Path] = [path for path in checked if is_script(path, {".sh", ".bash"}, SHELL_SHEBANG)]
    python: list[Path] = [path for path in checked if is_script(path, {".py"}, PYTHON_SHEBANG)]
    ruff: list[str | Path] = [LINTERS / "ruff", "check", "--quiet", "--no-cache", "--config", ".ci/ruff.toml"]
    mypy: list[str | Path] = [LINTERS / "mypy", "--strict", "--no-error-summary", "--cache-dir", "target/mypy"]
    results: list[bool] = [
        not gone,
        passes(["shellcheck", "--severity=warning", "--external-sources"], shell),
        passes(ruff, python),
        # Scripts in different directories may have the same module name, so each is checked by itself.
        *(passes(mypy, [path]) for path in python if not is_test(path)),
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
