#!/usr/bin/env python3
"""Lists the variants of the `Bug` enum with their tests, and fails if no test names one of them."""

import argparse
import re
import subprocess
import sys
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parent.parent
SOURCE = "crates/inject/src/lib.rs"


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


def main() -> None:
    """Prints the list, or exits with 1 if a bug has no test."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="print only the number of bugs")
    args = parser.parse_args()
    described, names = bugs(), names_in_tests()
    tests = {bug: [name for name, words in names.items() if bug in words] for bug in described}
    if untested := [bug for bug, files in tests.items() if not files]:
        sys.exit(f"{SOURCE}: no test names {', '.join(untested)}")
    if not args.check:
        for bug, files in tests.items():
            print(f"{bug}: {described[bug]}", *files, sep="\n    ")
    print(f"each of the {len(tests)} injected bugs has a test")


if __name__ == "__main__":
    main()
