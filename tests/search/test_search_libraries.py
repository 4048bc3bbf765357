"""The LangGraph example, Redis OM and RedisVL run unchanged, and find their data after the leader is killed."""

import contextlib
import os
import subprocess

import pytest
from support.cluster import REPOSITORY, eventually
from support.transfer import addr

PYTHON = REPOSITORY / ".tools/search-libraries/bin/python"
EXAMPLE = "examples/agent/refund.py"
QUESTION = "Refund 40 EUR? (yes/no)"
RESULT = ["assessed approved paid", "checkpoints: 5"]

pytestmark = [pytest.mark.slow_elections, pytest.mark.skipif(not PYTHON.exists(), reason="no LangGraph: tools/install-tools search-libraries")]


class Program:
    """Gets no environment variable of the caller, because one could turn on LangGraph's tracing service."""

    def __init__(self, stack, output, path, nodes):
        url, self.output = f"redis://{addr(nodes[0])}?socket_timeout=30", output
        environment = {"PATH": os.environ["PATH"], "REDIS_URL": url, "REDIS_OM_URL": url}
        line = [PYTHON, "-u", REPOSITORY / path, *map(addr, nodes)]
        self.process = stack.enter_context(subprocess.Popen(line, env=environment, stdin=subprocess.PIPE, stdout=stack.enter_context(output.open("w"))))
        stack.callback(self.process.kill)

    def lines(self):
        return self.output.read_text().splitlines()

    def wait_asks(self, question):
        eventually(lambda: question in self.lines() or self.process.poll() is not None, f"it prints {question!r}", 300)
        assert question in self.lines()

    def answer(self):
        self.process.communicate(b"yes\n", timeout=300)
        assert self.process.returncode == 0
        return self.lines()


@pytest.mark.extended
def test_the_libraries_continue_after_the_leader_is_killed(cluster, tmp_path):
    leader = cluster.leader()
    survivors = cluster.others(leader)
    with contextlib.ExitStack() as stack:
        others = [Program(stack, tmp_path / name, f"tests/search/programs/{name}.py", survivors) for name in ("object_mapping", "vector_library")]
        first = Program(stack, tmp_path / "first", EXAMPLE, [leader, *survivors])
        first.wait_asks(QUESTION)
        first.process.kill()
        assert first.lines() == ["assessing the claim", QUESTION]
        second = Program(stack, tmp_path / "second", EXAMPLE, [leader, *survivors])
        second.wait_asks(QUESTION)
        for program in others:
            program.wait_asks("saved")

        leader.kill()
        assert second.answer() == [QUESTION, *RESULT]
        for program in others:
            program.answer()
