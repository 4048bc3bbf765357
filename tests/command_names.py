#!/usr/bin/env python3
"""Checks that features ask the record of a command. A test of a name needs a comment "By name:" with its reason, and few may exist."""

import re
import sys
from pathlib import Path

CRATES = Path(__file__).resolve().parent.parent / "crates"
# The crates that execute, route or translate commands.
CHECKED = ["keyspace", "proxy", "replica", "session", "transfer", "txn"]
TESTS_MAX = 15
REASON = "// By name: "

NAME = r"\b(?:command|inner|cause)\.name\b"
# Code that decodes an internal log record matches its first word, which begins with NUL. That is a format, and does not count.
FIRST_WORD = r"\b(?:args|line)\[0\]"
NAME_TEST = re.compile(
    rf"(?:match |matches!\(|contains\(&)\s*\(?{NAME}|{NAME}(?: [=!]= |\.(?:starts_with|ends_with|contains|strip_))"
    rf'|{FIRST_WORD}(?: [=!]= |\.eq_ignore_ascii_case\()b"\w|match &?{FIRST_WORD}\.to_ascii'
)


def unexplained(code: str) -> list[int]:
    """The numbers of the lines that test a name and do not follow a reason."""
    lines = code.split("\n")
    found = (code.count("\n", 0, test.start()) for test in NAME_TEST.finditer(code))
    return [at + 1 for at in found if REASON not in lines[at - 1]]


def main() -> None:
    """Exits with 1 if a test has no reason, or if there are too many."""
    errors: list[str] = []
    count = 0
    for path in sorted(path for crate in CHECKED for path in (CRATES / crate / "src").rglob("*.rs")):
        name = path.relative_to(CRATES)
        if "tests" not in name.with_suffix("").parts:
            code = path.read_text().split("#[cfg(test)]\nmod tests {")[0]
            count += code.count(REASON)
            errors += [f"{name}:{line}: tests the name of a command; add a property to its record" for line in unexplained(code)]
    if count > TESTS_MAX:
        errors.append(f"{count} places test the name of a command, and at most {TESTS_MAX} may")
    print("\n".join(errors) or f"{count} places test the name of a command")
    sys.exit(bool(errors))


if __name__ == "__main__":
    main()
