#!/usr/bin/env python3
"""Rejects `await` and side effects in the arguments of log macros and of `debug_assert!`.

A disabled log level and a release build do not evaluate these arguments, so the program would behave differently there.
The check is lexical: it finds `await`, `?`, assignments, mutable borrows, and calls of methods that are known to mutate.
"""
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MACRO = re.compile(r"\b(?:trace|debug|info|warn|error|event|span|\w+_span|debug_assert(?:_eq|_ne)?)!\s*[(\[{]")
# Comments, raw strings, strings and character literals.
TEXT = re.compile(r"""//[^\n]*|/\*.*?\*/|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'""", re.DOTALL)
METHOD = re.compile(r"\bfn (\w+)(?:<[^(]*>)?\(\s*(&(?:'\w+ )?mut self)?")
EFFECT = re.compile(r"\.await\b|(?<=[\w)\]])\?|&mut\b|[-+*/|&^]=|\b(?:return|break|continue)\b")
# Methods of the standard library and of tokio that mutate.
MUTATING = re.compile(
    r"next|take|set|swap|store|insert|remove|clear|drain|extend|retain|truncate|flush|write|write_all|spawn\w*|abort|"
    r"(?:push|pop|fetch|notify|get_or)(?:_\w+)?|(?:try_)?(?:send|recv)|\w+_mut"
)
# Methods of the standard library that only read, although a function of the workspace with the same name mutates.
READING = {"back", "front"}


def code_of(source: str) -> str:
    """The source without comments and literals, with the same line numbers."""
    return TEXT.sub(lambda found: "_" + "\n" * found[0].count("\n"), source)


def invocations(code: str) -> Iterator[tuple[int, str]]:
    """The line and the arguments of each macro."""
    for found in MACRO.finditer(code):
        depth, end = 1, found.end()
        while depth:
            depth += (code[end] in "([{") - (code[end] in ")]}")
            end += 1
        yield code.count("\n", 0, found.start()) + 1, code[found.end() : end - 1]


def findings(sources: dict[str, str]) -> list[str]:
    """One message for each side effect in these files."""
    codes = {name: code_of(source) for name, source in sources.items()}
    methods = [found for code in codes.values() for found in METHOD.findall(code)]
    # A name counts if every function of that name takes `&mut self`.
    mutating = {name for name, receiver in methods if receiver} - {name for name, receiver in methods if not receiver} - READING
    messages = []
    for name, code in codes.items():
        for line, arguments in invocations(code):
            calls = [call for call in re.findall(r"(\w+)\(", arguments) if call in mutating or MUTATING.fullmatch(call)]
            for effect in EFFECT.findall(arguments) + calls:
                messages.append(f"{name}:{line}: `{effect}` in a macro that may not evaluate it: bind the value with `let` first")
    return messages


def check_the_check() -> None:
    """Fails if the patterns miss a known mistake, or reject a correct line."""
    for wrong in ('info!("{}", stop.await)', 'warn!(")", f()?)', "debug_assert!(set.insert(1))", "fn bump(&mut self) {} debug!(n = c.bump())"):
        assert findings({"": wrong}), wrong
    assert not findings({"": 'info!(?outcome, n = %all.len(), "next() .await?"); // debug!(x.await)'})


def main() -> int:
    check_the_check()
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "crates/*.rs"]
    listed = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    messages = findings({name: (ROOT / name).read_text() for name in listed.stdout.splitlines() if (ROOT / name).exists()})
    for message in messages:
        print(message)
    return int(bool(messages))


if __name__ == "__main__":
    sys.exit(main())
