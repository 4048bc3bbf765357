"""Kamailio, a SIP server in C, keeps the registrations of phones in hashes, with sets as indexes. It loads all of them when it starts."""

import json
import re
import socket

import pytest
from real_application import DEBIAN, DEBIAN_LIBRARIES, LIMIT_S, RealApplication, http
from support.cluster import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

KAMAILIO = DEBIAN / "usr/sbin/kamailio"
PHONES_PER_BATCH = 150

# It only replies, and sends no SIP request. With db_mode 1, it writes each change before it replies.
CONFIGURATION = """#!KAMAILIO
listen=udp:127.0.0.1:{port}
children=1
listen=tcp:127.0.0.1:{port}
tcp_accept_no_cl=yes
tcp_conn_wq_max=4000000
auto_aliases=no
dns=no
rev_dns=no
use_dns_cache=no
mpath="{libraries}/kamailio/modules"

loadmodule "db_redis.so"
loadmodule "sl.so"
loadmodule "xhttp.so"
loadmodule "jsonrpcs.so"
loadmodule "usrloc.so"
loadmodule "registrar.so"

modparam("jsonrpcs", "transport", 1)
modparam("db_redis", "schema_path", "{debian}/usr/share/kamailio/db_redis/kamailio")
modparam("db_redis", "keys", "location=entry:ruid&usrdom:username,domain&timer:partition,keepalive")
modparam("db_redis", "verbosity", 0)
modparam("usrloc", "db_url", "redis://127.0.0.1:{database_port}/5")
modparam("usrloc", "db_mode", 1)
modparam("usrloc", "version_table", 0)

request_route {{
    if (!save("location")) {{
        sl_reply_error();
    }}
}}

event_route[xhttp:request] {{
    jsonrpc_dispatch();
}}
"""


class Kamailio(RealApplication):
    programs = (KAMAILIO,)

    def __init__(self, folder):
        super().__init__(folder)
        self.environment["LD_LIBRARY_PATH"] += f":{DEBIAN_LIBRARIES}/kamailio"

    def start(self, database_port):
        self.port = next(free_ports())
        text = CONFIGURATION.format(port=self.port, database_port=database_port, debian=DEBIAN, libraries=DEBIAN_LIBRARIES)
        self.launch(KAMAILIO, "-DD", "-E", "-f", self.configure("kamailio.cfg", text), "-Y", self.folder, "-w", self.folder, is_ready=self.has_loaded)

    def has_loaded(self):
        """The one SIP worker loads the registrations before it reads a request."""
        return self.register("nobody", batch=0, headers=[], timeout=0.2)

    def register(self, user, batch, headers, timeout=LIMIT_S):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as phone:
            phone.settimeout(timeout)
            phone.connect(("127.0.0.1", self.port))
            lines = [
                "REGISTER sip:127.0.0.1 SIP/2.0",
                f"Via: SIP/2.0/UDP 127.0.0.1:{phone.getsockname()[1]};branch=z9hG4bK-{user}-{batch}",
                f"From: <sip:{user}@127.0.0.1>;tag=1",
                f"To: <sip:{user}@127.0.0.1>",
                f"Call-ID: {user}",
                f"CSeq: {batch + 1} REGISTER",
                *headers,
                "Content-Length: 0",
            ]
            phone.send(("\r\n".join(lines) + "\r\n\r\n").encode())
            reply = phone.recv(65536).decode()

        assert reply.startswith("SIP/2.0 200 "), reply
        return reply

    def bind(self, number, batch, seconds):
        user = f"phone{number}"
        self.register(user, batch, [f"Contact: <sip:{user}@127.0.0.1>", f"Expires: {seconds}", f"User-Agent: firmware{batch}"])

    def write(self, batch):
        first = batch * PHONES_PER_BATCH
        for number in range(first, first + PHONES_PER_BATCH):
            self.bind(number, batch, seconds=3600)

        # One phone of the previous batch renews its registration, and one ends it.
        if batch > 0:
            self.bind(first - 1, batch, seconds=3600)
            self.bind(first - 2, batch, seconds=0)

    def report(self):
        _, dump = http(self.port, "POST", "/RPC", json.dumps({"jsonrpc": "2.0", "method": "ul.dump", "id": 1}).encode())
        records = json.loads(dump)["result"]["Domains"][0]["Domain"]["AoRs"]
        contacts = [entry["Contact"] for record in records for entry in record["Info"]["Contacts"]]
        return {
            "contacts": sorted((contact["Address"], contact["CSeq"], contact["User-Agent"]) for contact in contacts),
            "errors": re.findall(r"ERROR: .*", self.log()),
        }


def test_kamailio_keeps_its_registrations(migrate):
    report = migrate(Kamailio)

    assert len(report["contacts"]) == 3 * PHONES_PER_BATCH - 2
    assert (f"sip:phone{PHONES_PER_BATCH - 1}@127.0.0.1", 2, "firmware1") in report["contacts"]
    assert not report["errors"]
