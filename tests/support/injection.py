"""Support for tests that inject a bug into a node."""

from pathlib import Path

import pytest

from support.cluster import Node, binary


def require_injectable_bugs() -> None:
    """Skips the test if the binary is that of `make build` or `make optimized`."""
    if Path(binary()).parent.name in ("release", "optimized"):
        pytest.skip("a release build has no injected bugs")


def require_bug(node: Node) -> None:
    """Skips the test if the node was asked for a bug that its binary cannot inject, as a release build cannot."""
    if node.environment.get("QUORATE_INJECT_BUG") and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this binary has no injected bugs")
