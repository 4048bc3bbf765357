"""Search indexes in the metrics and the console's endpoint, for the users who may inspect them."""

import base64
import urllib.request

import pytest
from support.cluster import HTTP_OFFSET, eventually
from support.console import ask
from support.resp_client import ErrorReply
from support.transfer import send

pytestmark = pytest.mark.slow_elections
USERS = {"all": "~* +@all", "prefix": "%R~secret:* +ft._list +ft.info", "one-key": "~secret: +@all", "writer": "%W~* +@all"}
USERS |= {"no-info": "~* +@all -ft.info", "no-list": "~* +@all -ft._list"}


def scrape(node, user=None):
    headers = {"Authorization": "Basic " + base64.b64encode(f"{user}:word".encode()).decode()} if user else {}
    with urllib.request.urlopen(urllib.request.Request(f"http://127.0.0.1:{node.port + HTTP_OFFSET}/metrics", headers=headers), timeout=60) as response:
        lines = [line.rsplit(" ", 1) for line in response.read().decode().splitlines() if line.startswith("quorate_search_")]
    return {name.removeprefix("quorate_search_"): float(value) for name, value in lines}


def test_an_index_is_shown_to_the_users_who_may_inspect_it(make_cluster):
    node = make_cluster().start(1).nodes[0]
    send(node, ['FT.CREATE secret" PREFIX 1 secret: SCHEMA n NUMERIC', "FT.CREATE other PREFIX 1 o: SCHEMA n NUMERIC"])
    send(node, ["HSET secret:1 n 1", "HSET secret:2 n 2", "HSET secret:bad n x", "HSET o:1 n 1"])
    send(node, [f"ACL SETUSER {name} on >word {rules}" for name, rules in USERS.items()])
    eventually(lambda: [node.call("FT.SEARCH", name, "*", "TIMEOUT", 0) for name in node.call("FT._LIST")], "both indexes answer")
    node.call("CONFIG", "SET", "requirepass", "word")
    named, hidden = '{db="0",index="secret\\""}', '{db="0",index="(hidden)"}'
    public = {f"index_documents{hidden}": 3, f"index_failures{hidden}": 1, f"index_backfill_ratio{hidden}": 1, "faults_total": 0}
    eventually(lambda: (page := scrape(node)).items() >= public.items() and page["queries_total"] >= 2, "the figures are published")
    assert "secret" not in str(scrape(node)) and ask(node, "indexes")[0] == 401

    for user in USERS:
        with node.connect() as client:
            replies = client.pipeline([("AUTH", user, "word"), ("FT._LIST",), ("FT.INFO", 'secret"')])
        is_allowed = not any(isinstance(reply, ErrorReply) for reply in replies)
        assert is_allowed == (user in ("all", "prefix")) == ("secret" in str(scrape(node, user))) == ("secret" in str(ask(node, "indexes", f"{user}:word")))
    page, [index] = scrape(node, "prefix"), ask(node, "indexes", "prefix:word")[1]["indexes"]
    assert (page[f"index_documents{named}"], page[f"index_documents{hidden}"]) == (2, 1) and page[f"index_bytes{named}"] > 0
    assert (index["documents"], index["failures"], index["last_failure"]["key"], index["progress"]) == (2, 1, "secret:bad", None)
