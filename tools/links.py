#!/usr/bin/env python3
"""Checks what documents refer to: files, directories, headings, and the constants that define limits. It contacts no other host."""
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LINK = re.compile(r"\]\(([^)\s]+)\)")
# `crate/module.rs` `NAME`, `NAME`
CONSTANTS = re.compile(r"`(\w+)/([\w/]+\.rs)`((?:,? `\w+`)+)")
FENCE = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)


def anchors(path: Path) -> set[str]:
    """The anchors of a document's headings, as GitHub makes them."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.+)$", FENCE.sub("", path.read_text()), re.MULTILINE):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        number = 1
        while anchor in found:
            anchor = f"{anchor.removesuffix(f'-{number - 1}')}-{number}"
            number += 1
        found.add(anchor)
    return found


def broken(document: Path) -> list[str]:
    """What is wrong with the links of a document."""
    wrong = []
    for link in LINK.findall(FENCE.sub("", document.read_text())):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (document.parent / name).resolve() if name else document
        if not target.exists():
            wrong.append(f"{document.relative_to(ROOT)}: there is no {link}")
        elif anchor and anchor not in anchors(target):
            wrong.append(f"{document.relative_to(ROOT)}: {name or 'it'} has no heading #{anchor}")
    return wrong


def missing_constants(document: Path) -> list[str]:
    """The names that a document attributes to a source file which does not define them."""
    wrong = []
    for crate, module, names in CONSTANTS.findall(document.read_text()):
        source = ROOT / "crates" / crate / "src" / module
        code = source.read_text() if source.exists() else ""
        absent = [name for name in re.findall(r"\w+", names) if not re.search(rf"\b{name}[:(]", code)]
        wrong += [f"{document.relative_to(ROOT)}: {crate}/{module} does not define {name}" for name in absent]
    return wrong


def main() -> None:
    """Exits with 1 if a link leads nowhere."""
    listed = subprocess.run(["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"], cwd=ROOT, check=True, capture_output=True, text=True)
    # These are parts of another document, whose links are looked at.
    names = [name for name in listed.stdout.splitlines() if not name.endswith(("introduction.md", "newer.md"))]
    documents = [ROOT / name for name in names if (ROOT / name).exists()]
    wrong = [text for document in documents for text in broken(document) + missing_constants(document)]
    print("\n".join(wrong) or f"the links of {len(documents)} documents are valid")
    sys.exit(bool(wrong))


if __name__ == "__main__":
    main()
