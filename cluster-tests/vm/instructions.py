#!/usr/bin/env python3
"""Counts instructions in an emulated machine.

  instructions.py BASELINE                                   compares all counts with a recorded run
  instructions.py [--load NAME]... [--forwarder NAME]...     only prints some counts; the names are those of the JSON

`make bench-instructions` runs the first form. It writes target/bench/instructions.json, which can serve as a baseline.
TIDEGATE_BIN names another daemon than that of target/release.
"""

import json
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TypedDict

ROOT: Path = Path(__file__).resolve().parents[2]
OWN_DAEMON: Path = ROOT / "target/release/tidegate"
DAEMON: Path = Path(os.environ.get("TIDEGATE_BIN", OWN_DAEMON)).absolute()
KERNEL: str = "trixie"
TOLERANCE: float = 1.03
LOADS: dict[str, str] = {
    "udp": "UDP packet",
    "udp_imix": "UDP packet, IMIX",
    "udp_1514": "UDP packet, 1,514 bytes",
    "udp_jumbo": "UDP packet, 9,014 bytes",
    "udp_nat": "UDP packet with NAT",
    "udp_policed": "UDP packet with a bandwidth limit",
    "nat64": "NAT64, IMIX",
    "nptv6": "NPTv6, IMIX",
    "new_flow": "New UDP flow",
    "tcp_segment_at_node": "TCP segment",
    "tcp_segment": "TCP segment, with the hosts",
    "connection": "TCP connection, with the hosts",
    "idle": "Idle second",
}
FORWARDERS: dict[str, str] = {
    "tidegate": "Native XDP",
    "tc_mode": "TC mode",
    "flowtable": "Flowtable",
    "nf_conntrack": "conntrack",
    "bare_redirect": "Bare XDP",
    "bare_tc_redirect": "Bare TC",
    "direct": "Hosts alone",
}
BARE_REDIRECTS: dict[str, str] = {"tidegate": "bare_redirect", "tc_mode": "bare_tc_redirect"}

# The instructions per unit of work, by load and forwarder.
Counts = dict[str, dict[str, float]]


class Run(TypedDict):
    commit: str
    # The versions of the kernel and of the compilers.
    versions: dict[str, str]
    counts: Counts


def output_of(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def measure(daemon: Path, commit: str, *selection: str) -> Run:
    with tempfile.TemporaryDirectory() as directory:
        script, result = Path(directory, "count.sh"), Path(directory, "result")
        script.write_text(f"{{ uname -r && tidegate-lab count-instructions {shlex.join(selection)}; }} >/payload/result\n")
        settings = ["VM_COUNTS=1", "VM_NICS=", "VM_LIMIT_S=3000", f"VM_RESULT={result}", f"TIDEGATE_BIN={daemon}"]
        as_root = ["sudo"] if os.getuid() else []
        subprocess.run([*as_root, "env", *settings, ROOT / "cluster-tests/vm/run.sh", KERNEL, script], check=True)
        kernel, counts = result.read_text().split("\n", 1)
    clang, rustc = output_of(os.environ.get("CLANG", "clang"), "-dumpversion"), output_of("rustc", "--version")
    versions = {"kernel": kernel, "clang": clang, "rustc": rustc.split()[1]}
    return {"commit": commit, "versions": versions, "counts": json.loads(counts, parse_float=lambda it: round(float(it)))}


def measure_commit(commit: str) -> Run:
    source = ROOT / "target" / f"release-{commit}"
    source.mkdir(exist_ok=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    subprocess.run(["make", "-C", source, "build"], check=True)
    return measure(source / "target/release/tidegate", commit)


def table(counts: Counts) -> str:
    rows = [["Instructions", *FORWARDERS.values()], ["---", *["---:"] * len(FORWARDERS)]]
    for load, label in LOADS.items():
        if row := counts.get(load):
            rows.append([label, *(f"{row[name]:,.0f}" if name in row else "" for name in FORWARDERS)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def changes(before: Counts, after: Counts) -> dict[str, float]:
    """Returns the factor by which each of Tidegate's rows has grown against its bare redirect.

    `udp` stands in where a bare redirect was not measured. Omits the idle daemon, and loads that `before` lacks.
    """

    def ratio(counts: Counts, load: str, forwarder: str) -> float:
        bare = BARE_REDIRECTS[forwarder]
        return counts[load][forwarder] / counts[load].get(bare, counts["udp"][bare])

    return {
        f"{label}, {FORWARDERS[forwarder]}": ratio(after, load, forwarder) / ratio(before, load, forwarder)
        for load, label in LOADS.items()
        for forwarder in BARE_REDIRECTS
        if load != "idle" and load in before
    }


def worsened(before: Counts, after: Counts) -> list[str]:
    """Returns the rows that have grown by more than the tolerance.

    >>> before = {load: dict.fromkeys(FORWARDERS, 100.0) for load in LOADS}
    >>> worsened(before, {**before, "udp_nat": {"tidegate": 102.0, "tc_mode": 104.0}})
    ['UDP packet with NAT, TC mode']
    >>> worsened(before, {**before, "connection": dict.fromkeys(FORWARDERS, 110.0)})
    []
    >>> worsened({"udp": before["udp"]}, {**before, "nat64": {"tidegate": 900.0, "tc_mode": 900.0}})
    []
    """
    return [row for row, factor in changes(before, after).items() if factor >= TOLERANCE]


def main(baseline_path: Path) -> str | None:
    """Returns a message if the run fails."""
    try:
        baseline: Run = json.loads(baseline_path.read_text())
        commit, versions, _ = baseline["commit"], baseline["versions"], baseline["counts"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        return f"cannot read {baseline_path} ({error!r}); BASELINE must name a copy of target/bench/instructions.json"
    own_commit = output_of("git", "describe", "--always", "--dirty", "--exclude=*")
    run = measure(DAEMON, own_commit if DAEMON == OWN_DAEMON else "unknown-dirty")
    report = ROOT / "target/bench/instructions.json"
    report.parent.mkdir(exist_ok=True)
    report.write_text(json.dumps(run, indent=2) + "\n")
    print(f"{run['commit']} with {run['versions']}, written to {report}\n\n{table(run['counts'])}\n", flush=True)
    if versions != run["versions"]:
        if commit.endswith("-dirty"):
            return f"nothing was compared: the baseline has {versions}, and its source was not committed"
        print(f"the baseline has {versions}, so {commit} is measured again", flush=True)
        baseline = measure_commit(commit)
    print(f"Changes since {commit}, against the bare redirects:")
    for row, factor in changes(baseline["counts"], run["counts"]).items():
        print(f"{factor - 1:+8.1%}  {row}")
    rows = worsened(baseline["counts"], run["counts"])
    return f"these rows have worsened by {TOLERANCE - 1:.0%} or more: {'; '.join(rows)}" if rows else None


if __name__ == "__main__":
    try:
        if len(sys.argv) > 2:
            print(table(measure(DAEMON, "", *sys.argv[1:])["counts"]))
        else:
            sys.exit(main(Path(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
    except subprocess.CalledProcessError as failure:
        sys.exit(str(failure))
