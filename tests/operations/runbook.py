"""Executes a page of the manual as printed, against real nodes.

A scenario in test_runbooks.py creates the situation that a page describes, executes the page's commands in order, and asserts the outcome:

    @scenario("operations/runbooks/node-failure.md")
    def node_failure(page):
        one, two, three = page.start_local_cluster()
        two.kill()
        page.step("quorate status")                 # the next command, which must contain this text
        page.section("Restart the node")            # all commands under the next heading
        page.skip("dmesg", "needs the kernel log")

A command must exit with 0. In a console block its output must match the printed one, apart from numbers, times and IDs. In an sh block it
must not print an error reply. The test fails if the scenario leaves a command out. runbook_hosts.py maps addresses and paths.

For anything else that a page assumes, a scenario has `page.placeholders` (printed text and its replacement), `page.hosts.environment`,
`page.hosts.add_shim` (an executable), and `page.hosts.launch` or `execute` (a command that the page does not print).
"""

import re
import time
from collections import deque
from pathlib import Path

import runbook_page
from runbook_hosts import DATA_DIRECTORY, Hosts, Server
from runbook_page import Command
from support.cluster import PATIENCE, REPOSITORY, Cluster

PAGES = Path(REPOSITORY) / "docs"
SERVER = re.compile(r"(sudo (-u \w+ )?)?quorate (server|proxy)\b")
# An operator repeats these until they show the expected state.
QUERY = re.compile(r"quorate (status|check)\b|curl |redis-cli .*\b(INFO|QUORATE NODE LIST)\b")
# The error of a command that has waited in vain for lagging nodes. An operator repeats it, too.
LAGGING = re.compile(r"nothing was changed: only \d+ of .* lag by less than a second")
REPORT = re.compile(r"quorate (status|check)\b")


class Runbook:
    """One execution of a page."""

    def __init__(self, page: Path, hosts: Hosts, shards: int) -> None:
        self.page, self.hosts, self.shards = page, hosts, shards
        self.remaining = deque(runbook_page.commands(page))
        self.host = 1
        """The host that executes the commands, unless their `--listen` names another."""
        self.placeholders: dict[str, str] = {}
        """Printed text and its replacement, such as the number of a log entry."""
        self.servers: list[Server] = []
        """The processes that commands of the page have started."""

    # Situations.

    def start_cluster(self, count: int = 3, zones: str = "", first: int = 1) -> list[Server]:
        """A cluster of services on 10.0.0.1:6379 and the following hosts. `zones` has a letter for each."""
        secret = self.hosts.path(f"{DATA_DIRECTORY}/cluster-secret", first)
        nodes: list[Server] = []
        for index, host in enumerate(range(first, first + count)):
            self.hosts.install(host, *([f"zone={zones[index]}"] if zones else []))
            join = f"--join 10.0.0.{first}:6379 --cluster-secret-file ../{secret.relative_to(self.hosts.root)}"
            nodes.append(self.hosts.start_service(host, join if nodes else "--found").wait_ready())
        group(nodes).wait_voters(3 if count >= 3 else 1)
        return nodes

    def start_local_cluster(self) -> list[Server]:
        """The three nodes of docs/getting-started.md: 127.0.0.1:7001 to 7003, with the data directories node1 to node3."""
        nodes: list[Server] = []
        for n in (1, 2, 3):
            options = "--join 127.0.0.1:7001 --cluster-secret-file node1/cluster-secret" if nodes else "--found"
            nodes.append(self.hosts.launch(f"quorate server --listen 127.0.0.1:700{n} --data-dir node{n} {options}", self.host).wait_ready())
        group(nodes).wait_voters(3)
        return nodes

    # Commands.

    def step(self, fragment: str, status: int = 0, exact: bool = False) -> str:
        """Executes the next command and returns its output. With `exact`, the numbers in the output must be the printed ones, too.
        A server is left running, and must become ready."""
        if SERVER.match(self._peek(fragment).text):
            return str(self.launch(fragment).wait_ready().log())
        command = self.remaining.popleft()
        deadline = time.monotonic() + PATIENCE
        while True:
            real_status, output = self.hosts.execute(self._fill(command.text), self.host)
            if real_status == status and self._is_as_printed(command, output, exact):
                return output
            printed = "\n".join(command.output or [])
            may_repeat = (QUERY.match(command.text) or LAGGING.search(output)) and time.monotonic() < deadline
            assert may_repeat, f"{self.page.name}: $ {command.text}\n{printed}\n--- exited with {real_status}:\n{output}"
            time.sleep(0.2)

    def section(self, heading: str, exact: bool = False) -> str:
        """Executes the remaining commands under a heading, and returns their output."""
        assert self._peek("").heading == heading, f"{self.page.name}: the next command is {self.remaining[0]}"
        output = ""
        while self.remaining and self.remaining[0].heading == heading:
            output += self.step("", exact=exact)
        return output

    def launch(self, fragment: str) -> Server:
        """Starts the next command in the background, and does not wait."""
        text = self._fill(self._peek(fragment).text)
        assert not self.remaining.popleft().output, f"{self.page.name}: the output of a background command is not compared: {text}"
        listen = re.search(r"--listen 10\.[01]\.0\.(\d+)", text)
        self.servers.append(self.hosts.launch(text, int(listen[1]) if listen else self.host))
        return self.servers[-1]

    def skip(self, fragment: str, reason: str) -> None:
        """Leaves out the next command, which cannot be executed in a test."""
        print(f"not executed: {self._peek(fragment).text}: {reason}")
        self.remaining.popleft()

    def finish(self) -> None:
        assert not self.remaining, f"{self.page.name}: not executed: {[command.text for command in self.remaining]}"

    def quotes(self, fragment: str, real: str) -> bool:
        """Whether `real` contains the message that the page quotes in a code span or a text block. `fragment` selects the message."""
        return re.search(runbook_page.pattern(self._expected(runbook_page.quotation(self.page, fragment))), real) is not None

    def _peek(self, fragment: str) -> Command:
        assert self.remaining, f"{self.page.name} has no further command, such as {fragment!r}"
        assert fragment in self.remaining[0].text, f"{self.page.name}: the next command is not {fragment!r}: {self.remaining[0].text}"
        return self.remaining[0]

    def _fill(self, text: str) -> str:
        for printed, real in self.placeholders.items():
            text = text.replace(printed, real)
        return text

    def _expected(self, printed: str) -> str:
        return self.hosts.translate(self._fill(printed), self.host)

    def _is_as_printed(self, command: Command, output: str, exact: bool) -> bool:
        if command.output is None:
            return not re.search(r"^\(error\) ", output, re.MULTILINE)
        printed = [self._expected(line) for line in command.output]
        if REPORT.match(command.text):
            # Any node may be the one that warns, and a report may have more lines than the page shows.
            reporter = re.compile(r"^warning: node \d+: ", re.MULTILINE)
            return runbook_page.matches([reporter.sub("warning: ", line) for line in printed], reporter.sub("warning: ", output), exact, "")
        return runbook_page.matches(printed, output, exact, r"shard \d" if self.shards > 1 else None)


def group(nodes: list[Server]) -> Cluster:
    """These nodes as a `Cluster`, for its methods that wait and compare."""
    cluster = Cluster(nodes[0].folder.parent)
    cluster.nodes = list(nodes)
    return cluster
