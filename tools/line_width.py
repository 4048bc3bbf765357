#!/usr/bin/env python3
"""Checks that Rust code and comments fit in the width of rustfmt.toml. rustfmt wraps neither comments nor strings, and skips most macros."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
WIDTH: int = tomllib.loads((ROOT / "rustfmt.toml").read_text())["max_width"]

# Comments and characters are matched too, because they can contain quotes.
TOKEN = re.compile(
    r"""//[^\n]* | '(?:[^'\\\n]|\\.[^'\n]*)' | (?P<raw>\b[bc]?r(?P<hashes>\#*)".*?"(?P=hashes)) | (?P<plain>"(?:[^"\\]|\\.)*")""",
    re.VERBOSE | re.DOTALL,
)
LINE_BREAK = re.compile(r"(?<!\\)\n")
TABLE_ROW = re.compile(r"\s*//[/!] \|")
# A link or a digest.
LONG_WORD = re.compile(r"\S{70}")


def verbatim_lines(text: str) -> set[int]:
    """The numbers of the lines with a string in which a line break would be data, such as the transcript of a test."""
    numbers: set[int] = set()
    for token in TOKEN.finditer(text):
        if token["raw"] or LINE_BREAK.search(token["plain"] or ""):
            first = text.count("\n", 0, token.start()) + 1
            numbers.update(range(first, first + token[0].count("\n") + 1))
    return numbers


def long_lines(name: str) -> list[str]:
    """The lines of a file that are too long, and could be wrapped."""
    text = (ROOT / name).read_text()
    long = {number: line for number, line in enumerate(text.split("\n"), 1) if len(line) > WIDTH}
    verbatim = verbatim_lines(text) if long else set()
    return [
        f"{name}:{number}: {len(line)} columns"
        for number, line in long.items()
        if not (number in verbatim or TABLE_ROW.match(line) or LONG_WORD.search(line))
    ]


def main() -> None:
    """Checks the files on the command line, or else all."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.rs"]
    names = sys.argv[1:] or subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    found = [text for name in names if (ROOT / name).exists() for text in long_lines(name)]
    print("\n".join(found) or f"{len(names)} files fit in {WIDTH} columns")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
