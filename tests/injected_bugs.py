#!/usr/bin/env python3
"""Generates docs/internals/injected-bugs.md from the `Bug` enum, and fails if no test names one of its variants."""

import argparse
import re
import subprocess
import sys
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parent.parent
SOURCE = "crates/inject/src/lib.rs"
PAGE = "docs/internals/injected-bugs.md"

HEAD = """\
# Injected bugs

<!-- Generated from {source}: `tests/injected_bugs.py --write` -->

Tests can enable {count} known bugs in the production code, one at a time, to show that the checkers detect them. [PROOF.md](../PROOF.md)
explains the method. Numbers such as R3 refer to [the rules](rules.md).

Production code calls [`is_injected(Bug::…)`](../../{source}) where the bug would be. The call is a constant `false` unless the
crate's feature `on` is enabled, which only test builds do.

## Running the scenarios

```sh
make unit FILTER=injected::                                           # all scenarios of the simulator and of keyspace
cargo nextest run --workspace --test all --no-capture injected::      # simulator: prints each bug, its checkers and the seeds needed
cargo nextest run --workspace --test commands --no-capture injected:: # the same for keyspace
```

| variable | effect |
|---|---|
| `QUORATE_INJECTED=Vote` | runs only the simulator scenarios whose bug has this text in its name |
| `QUORATE_SIM_CALLS=1` | prints the calls of the clients |
| `QUORATE_SIM_LOG=info` | prints the logs of the nodes |
| `QUORATE_INJECT_BUG=NAME` | enables a bug in a real process built by `make programs`, which logs that it does. A release binary ignores it |

To add a bug, add a variant with a doc comment, name it in a test, and run `tests/injected_bugs.py --write`.

## Bugs

| bug | what goes wrong | tests |
|---|---|---|
"""


def bugs() -> dict[str, str]:
    """The variants of `Bug` with their doc comments, in source order."""
    body = (ROOT / SOURCE).read_text().partition("\nbugs! {\n")[2].partition("\n}\n")[0]
    found: dict[str, str] = {}
    comment: list[str] = []
    for line in map(str.strip, body.splitlines()):
        if line.startswith("///"):
            comment.append(line.removeprefix("///").strip())
        elif re.fullmatch(r"\w+,", line) and comment:
            found[line.removesuffix(",")] = " ".join(comment)
            comment = []
        elif line and not line.startswith("//"):
            sys.exit(f"{SOURCE}: expected a variant with a doc comment, found `{line}`")
    if not found:
        sys.exit(f"{SOURCE}: found no variants in `bugs!`")
    return found


def names_in_tests() -> dict[str, set[str]]:
    """For each test file, the words that it uses as `Bug::Word` or `"Word"`. Comment lines do not count."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "crates/*.rs", "tests/*.py"]
    listed = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    found = {}
    for name in sorted(listed.stdout.splitlines()):
        if "tests" in PurePosixPath(name).with_suffix("").parts and (ROOT / name).exists():
            code = re.sub(r"^\s*(//|# ).*", "", (ROOT / name).read_text(), flags=re.MULTILINE)
            found[name] = set(re.findall(r'(?<=Bug::)\w+|(?<=")\w+(?=")', code))
    return found


def row(bug: str, description: str, files: list[str]) -> str:
    """One row of the table."""
    links = ", ".join(f"[{name.removeprefix('crates/')}](../../{name})" for name in files)
    escaped = description.replace("|", r"\|")
    return f"| `{bug}` | {escaped} | {links} |\n"


def page() -> str:
    """The text of the page. Exits if a bug has no test."""
    described, names = bugs(), names_in_tests()
    tests = {bug: [name for name, words in names.items() if bug in words] for bug in described}
    if untested := [bug for bug, files in tests.items() if not files]:
        sys.exit(f"{SOURCE}: no test names {', '.join(untested)}")
    return HEAD.format(source=SOURCE, count=len(described)) + "".join(row(bug, described[bug], files) for bug, files in tests.items())


def main() -> None:
    """Writes the page, or exits with 1 if it is out of date."""
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--check", action="store_true", help="fail if the page is out of date")
    mode.add_argument("--write", action="store_true", help="update the page")
    args = parser.parse_args()
    path, text = ROOT / PAGE, page()
    if args.write:
        path.write_text(text)
    elif not path.exists() or path.read_text() != text:
        sys.exit(f"{PAGE} is out of date: run tests/injected_bugs.py --write")
    print(f"{PAGE} is up to date, and every injected bug has a test")


if __name__ == "__main__":
    main()
