"""The flags, commands, parameters, INFO fields and metrics of each release still exist. golden/make_interface.py recorded them."""

import json

from test_released_patterns import GOLDEN  # isort: skip (it puts tests/golden on the path)

from make_interface import interface


def test_no_released_name_is_missing(make_cluster):
    current, files = interface(make_cluster()), list(GOLDEN.glob("*/interface.json"))
    assert files
    for file in files:
        for kind, names in json.loads(file.read_text()).items():
            assert not set(names.split()) - set(current[kind]), f"{kind} of {file.parent.name}"
