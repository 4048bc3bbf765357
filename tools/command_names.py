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
# Alternatives of a pattern, or three elements of an array.
LITERAL = r'b?"[\w|-]+"'
LITERALS = re.compile(rf"{LITERAL}(?:\s*\|\s*{LITERAL})+|{LITERAL}(?:,\s*{LITERAL}){{2,}}")
RECORD = re.compile(r'\(\s*[A-Z_]+,\s*"([a-z_|-]+)"')
TABLE = CRATES / "keyspace/src/command/table"
COMMANDS = {name for path in TABLE.glob("*.rs") for name in RECORD.findall(path.read_text())}


def indentation(line: str) -> int:
    return len(line) - len(line.lstrip())


def has_reason(lines: list[str], at: int) -> bool:
    """Whether a reason precedes the line, or one of the blocks around it."""
    depth = indentation(lines[at]) + 1
    for start in range(at, 0, -1):
        if lines[start].strip() and indentation(lines[start]) < depth:
            depth = indentation(lines[start])
            if REASON in lines[start - 1]:
                return True
    return False


def unexplained(code: str) -> list[int]:
    """The numbers of the lines that test or list names and do not follow a reason."""
    lines = code.split("\n")
    tests = (code.count("\n", 0, test.start()) for test in NAME_TEST.finditer(code))
    lists = (code.count("\n", 0, found.start()) for found in LITERALS.finditer(code) if set(found[0].split('"')[1::2]) <= COMMANDS)
    return sorted({at + 1 for at in tests if REASON not in lines[at - 1]} | {at + 1 for at in lists if not has_reason(lines, at)})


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
