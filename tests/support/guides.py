"""The code blocks of the guides."""

import re

from support.cluster import REPOSITORY


def blocks(guide: str, language: str | None) -> list[str]:
    page = (REPOSITORY / "docs" / "guides" / f"{guide}.md").read_text()
    return [text for kind, text in re.findall(r"^```(\w*)\n(.*?)^```", page, re.DOTALL | re.MULTILINE) if language in (kind, None)]
