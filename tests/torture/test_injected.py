"""The program that users get cannot be asked to misbehave: the bugs that tests inject are not in it."""

import subprocess
from pathlib import Path

import pytest
from support.cluster import REPOSITORY, binary


@pytest.mark.parametrize("choice", [[], ["-p", "quorate"]])
def test_no_build_of_the_program_has_the_features_of_tests(choice):
    def features(*choice):
        command = ["cargo", "tree", "--locked", "--edges", "normal", "--prefix", "none", "--format", "{lib} {f}", *choice]
        lines = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout.splitlines()
        return {(name, feature) for name, _, rest in (line.partition(" ") for line in lines) for feature in rest.removesuffix(" (*)").split(",")}

    of_tests = {("quorate_inject", "on"), ("tokio", "test-util")}
    assert of_tests <= features("--workspace")
    assert not of_tests & features(*choice)


@pytest.mark.extended
def test_a_release_build_has_no_injected_bugs(make_cluster, monkeypatch):
    program = Path(binary())
    if program.parent.name not in ("release", "optimized"):
        pytest.skip(f"{program} is no release build")
    content = program.read_bytes()
    assert b"QUORATE_PARENT_PID" in content, "names of variables can be found in it"
    assert b"QUORATE_INJECT_BUG" not in content and b"BREAKS ITS PROMISES" not in content

    # A build for tests refuses to start with a name that is none. This one does not even look.
    monkeypatch.setenv("QUORATE_INJECT_BUG", "Nonsense")
    cluster = make_cluster().start(1)
    assert cluster.nodes[0].call("SET", "key", "value") == "OK"
