"""Support for tests that inject a bug into a node."""

import pytest

from support.cluster import Node


def require_bug(node: Node) -> None:
    """Skips the test if the node was asked for a bug that its binary cannot inject, as a release build cannot."""
    if node.environment.get("QUORATE_INJECT_BUG") and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this binary has no injected bugs")
