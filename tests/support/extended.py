"""A pytest plugin. It marks single cases of a parametrized test as `extended`."""

from collections.abc import Generator
from fnmatch import fnmatchcase

import pytest
from injected_bugs import bugs

BUGS = set(bugs())


def is_extended(case: pytest.Function, kept: tuple[str, ...]) -> bool:
    has_injected_bug = any(isinstance(value, str) and value in BUGS for value in case.callspec.params.values())
    return has_injected_bug or not any(fnmatchcase(case.callspec.id, pattern) for pattern in kept)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Sees all cases of one test, before the command line selects some."""
    made = yield
    cases = [case for case in made if hasattr(case, "callspec")] if isinstance(made, list) else []
    mark = cases[0].get_closest_marker("extended_except") if cases else None
    for pattern in mark.args if mark else ():
        # Otherwise a renamed case would leave `make test` unnoticed.
        assert not all(is_extended(case, (pattern,)) for case in cases), f"{cases[0].originalname} has no case {pattern}"
    for case in cases:
        if is_extended(case, mark.args if mark else ("*",)):
            case.add_marker(pytest.mark.extended)
    return made
