"""Rspamd, a spam filter in C and Lua, keeps the tokens of its Bayes classifier in hashes. A script walks them with SCAN to set TTLs."""

import json
import random
import re

import pytest
from real_application import DEBIAN, LIMIT_S, RealApplication, http
from support.cluster import eventually, free_ports

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

RSPAMD, RSPAMADM, PROOT = (DEBIAN / "usr/bin" / name for name in ("rspamd", "rspamadm", "proot"))
SHARE = DEBIAN / "usr/share/rspamd"
MESSAGES_PER_BATCH = 4
WORDS = {
    "spam": "winner lottery prize casino bonus jackpot cheap pills urgent offer discount wealth claim reward".split(),
    "ham": "meeting agenda minutes budget review schedule project report colleague draft office quarter plan notes".split(),
}

# It loads one plugin, and so has no maps to download and no block lists to query. The name server only replaces that of the machine.
CONFIGURATION = """
options {{
    pidfile = "{folder}/pid";
    tempdir = "{folder}";
    url_tld = "{folder}/suffixes";
    filters = "";
    disable_hyperscan = true;
    disable_monitoring = true;
    dns {{ nameserver = ["127.0.0.1:{port}"]; }}
}}
lang_detection {{ languages = "{share}/languages"; languages_enable = ["en"]; }}
logging {{ type = "console"; level = "info"; }}
actions {{ reject = 15; }}
modules {{ path = "{share}/plugins/bayes_expiry.lua"; }}
bayes_expiry {{ interval = 1; count = 1000; }}
worker "controller" {{ bind_socket = "127.0.0.1:{port}"; secure_ip = "127.0.0.1"; static_dir = "{share}/www"; task_timeout = 60; }}
classifier "bayes" {{
    backend = "redis";
    servers = "127.0.0.1:{database_port}";
    timeout = 10;
    new_schema = true;
    expire = 8640000;
    min_learns = 1;
    tokenizer {{ name = "osb"; }}
    cache {{ }}
    statfile {{ symbol = "BAYES_HAM"; spam = false; }}
    statfile {{ symbol = "BAYES_SPAM"; spam = true; }}
}}
"""


def message(kind, number):
    text = " ".join(random.Random(number).choices(WORDS[kind], k=40))
    return f"From: sender@example.com\r\nSubject: {kind}\r\nMessage-ID: <{kind}{number}@example.com>\r\n\r\n{text}\r\n".encode()


class Rspamd(RealApplication):
    programs = (RSPAMD, RSPAMADM, PROOT)

    def __init__(self, folder):
        super().__init__(folder)
        self.environment["LD_LIBRARY_PATH"] += f":{DEBIAN}/usr/lib/rspamd"
        self.environment |= {name: str(folder) for name in ("CONFDIR", "LOCAL_CONFDIR", "DBDIR", "RUNDIR", "LOGDIR")}
        self.environment |= {"SHAREDIR": str(SHARE), "LUALIBDIR": f"{SHARE}/lualib", "RULESDIR": f"{SHARE}/rules", "PLUGINSDIR": f"{SHARE}/plugins"}
        # Compiling the whole list of public suffixes takes 8 s at each start.
        self.configure("suffixes", "com\n")

    def start(self, database_port):
        self.port = next(free_ports())
        text = CONFIGURATION.format(folder=self.folder, share=SHARE, port=self.port, database_port=database_port)
        self.configuration = self.configure("rspamd.conf", text)
        # --insecure lets it run as root.
        self.launch(RSPAMD, "--no-fork", "--insecure", "--config", self.configuration, is_ready=lambda: http(self.port, "GET", "/ping"))

    def ask(self, path, body=None):
        status, reply = http(self.port, "POST" if body else "GET", path, body)
        assert status == 200, reply
        return json.loads(reply)

    def write(self, batch):
        for number in range(batch * MESSAGES_PER_BATCH, (batch + 1) * MESSAGES_PER_BATCH):
            for kind in WORDS:
                assert self.ask(f"/learn{kind}", message(kind, number)) == {"success": True}

    def dump(self):
        # rspamadm opens a socket to each name server in resolv.conf before it reads its configuration, so it gets an empty file.
        rspamadm = [PROOT, f"--bind={self.configure('resolv.conf', '')}:/etc/resolv.conf", RSPAMADM, f"--var=LUALIBDIR={SHARE}/lualib"]
        # The dump of Rspamd 3.4 fails at a second page of SCAN, whatever the server.
        lines = self.run(*rspamadm, "statistics_dump", "--config", self.configuration, "dump", "--batch-size", 100_000).splitlines()
        return json.loads("{" + ",".join(lines) + "}")

    def learned(self):
        """The number of messages in each class, or None. Rspamd reads them in the background."""
        counts = {file["symbol"]: file["revision"] for file in self.ask("/stat")["statfiles"]}
        return counts if counts and all(counts.values()) else None

    def report(self):
        symbols = {kind: self.ask("/checkv2", message(kind, -1000))["symbols"] for kind in WORDS}
        return {
            "dump": self.dump(),
            "learned": eventually(self.learned, "it has read its statistics"),
            "verdicts": {kind: {name: symbol["options"] for name, symbol in found.items()} for kind, found in symbols.items()},
            "answer to a message that it has learned": http(self.port, "POST", "/learnspam", message("spam", 0)),
        }

    def check_background_work(self, report):
        """The expiry takes one step in a second, and stores its SCAN cursor between the steps."""
        start = len(self.log())
        whole_cycle = re.compile(r"finished expiry step 1:.*?finished expiry cycle in (\d+) steps: (\d+) items checked", re.DOTALL)
        steps, visited = eventually(lambda: whole_cycle.search(self.log(), start), "the expiry finishes a cycle", LIMIT_S).groups()

        assert int(steps) > 1
        assert int(visited) == sum(key.startswith("RS_") for key in report["dump"])


def test_rspamd_keeps_what_it_has_learned(migrate):
    report = migrate(Rspamd)

    assert report["learned"] == {"BAYES_HAM": 12, "BAYES_SPAM": 12}
    assert {kind: list(symbols) for kind, symbols in report["verdicts"].items()} == {"ham": ["BAYES_HAM"], "spam": ["BAYES_SPAM"]}
    assert len(report["dump"]) > 1000
