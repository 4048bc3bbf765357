"""Import and export of search indexes. No package has the search module, so a mock plays the source."""

import subprocess

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map, encode
from support.transfer import addr, quorate, send
from test_import_inputs import beside, load, node, refusal, shared_node  # noqa: F401
from test_import_modules import Primary, aux, other, rdb, stream  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.slow_elections
METADATA = aux("ft_index0", 1, b"opaque")
SCHEMAS = {
    "hashes": "PREFIX 2 a: b: LANGUAGE german SCORE 0.5 SCORE_FIELD rank NOFREQS STOPWORDS 1 und SCHEMA t AS title TEXT WEIGHT 2.5 NOSTEM SORTABLE UNF"
    " g TAG SEPARATOR ; CASESENSITIVE WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING SORTABLE n NUMERIC SORTABLE NOINDEX p GEO",
    "documents": "ON JSON SCORE 0 STOPWORDS 0 SCHEMA $.g[*] AS g TAG"
    " $.v AS v VECTOR HNSW 12 TYPE FLOAT16 DIM 3 DISTANCE_METRIC IP M 5 EF_CONSTRUCTION 70 EF_RUNTIME 30 INDEXMISSING",
    "old": "SCORE_FIELD __score SCHEMA identifier TEXT NOSTEM SORTABLE",
}
CREATIONS = [f"FT.CREATE {name} {schema}" for name, schema in SCHEMAS.items()]


class SearchPrimary(Primary):
    """Has fixed replies to some command lines."""

    def __init__(self, node, file, commands, replies):
        self.replies = replies
        super().__init__(node, file, commands)

    def answer(self, line, backend):
        text = b" ".join(line).decode()
        return self.replies[text] if text in self.replies else super().answer(line, backend)


def attribute(identifier, name, text, *more):
    return ["identifier", identifier, "attribute", name, "type", *(int(word) if word.isdigit() else word for word in text.split()), *more]


def info(*attributes, definition="key_type HASH default_score 1", prefixes=("",), options=(), more=(), schema="attributes"):
    return ["index_options", list(options), "index_definition", [*definition.split(), "prefixes", list(prefixes)], schema, list(attributes), *more]


def listing(infos):
    return {"FT._LIST": list(infos)} | {f"FT.INFO {name}": reply for name, reply in infos.items()}


def definitions(node, db=0):
    """What FT.INFO says about the definition of each index, after its name."""
    with node.connect(60) as c:
        c.call("SELECT", db)
        infos = {name: as_map(eventually(lambda: c.call("FT.INFO", name), "FT.INFO answers")[2:]) for name in c.call("FT._LIST")}
    return {name: [one.get(part) for part in ("index_options", "index_definition", "attributes", "stopwords_list")] for name, one in infos.items()}


def found(node, index, query):
    return eventually(lambda: node.call("FT.SEARCH", index, query, "NOCONTENT", "TIMEOUT", 0), "the search succeeds")[1:]


def cut_over(source, node):
    with source:
        return quorate("import", source.url, "--into", addr(node), "--cut-over")


def test_a_full_sync_creates_the_same_indexes_or_reports_them(node, other, tmp_path):
    tag = attribute("g", "g", "TAG SEPARATOR ,")
    supported = {
        # RediSearch 2.10
        "hashes": info(
            attribute("t", "title", "TEXT WEIGHT 2.5 SORTABLE UNF NOSTEM"),
            attribute("g", "g", "TAG SEPARATOR ; CASESENSITIVE SORTABLE WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING"),
            attribute("n", "n", "NUMERIC SORTABLE UNF NOINDEX"),
            attribute("p", "p", "GEO"),
            definition="key_type HASH default_language german default_score 0.5 score_field rank",
            prefixes=[b"a:", b"b:"],
            options=["NOFREQS"],
            more=["stopwords_list", [b"und"]],
        ),
        # Redis 8
        "documents": info(
            attribute("$.g[*]", "g", "TAG SEPARATOR", ""),
            attribute("$.v", "v", "VECTOR algorithm HNSW data_type FLOAT16 dim 3 distance_metric IP M 5 ef_construction 70 ef_runtime 30 INDEXMISSING"),
            definition="key_type JSON indexes_all false",
            more=["stopwords_list", [None]],
        ),
        # RediSearch 2.0
        "old": info(
            "identifier type TEXT WEIGHT 1 SORTABLE NOSTEM".split(),
            definition="key_type HASH language_field __language default_score 1 score_field __score payload_field __payload",
            schema="fields",
        ),
    }
    refused = {
        "FILTER": info(tag, definition="key_type HASH filter @n>1"),
        "chinese": info(tag, definition="key_type HASH default_language chinese"),
        "GEOSHAPE": info(tag, attribute("s", "s", "GEOSHAPE coord_system FLAT")),
        "SVS-VAMANA": info(attribute("v", "v", "VECTOR algorithm SVS-VAMANA data_type FLOAT32 dim 2 distance_metric L2 graph_max_degree 32")),
        "parameters": info(attribute("v", "v", "VECTOR")),
        "FUTURE": info(attribute("g", "g", "TAG FUTURE")),
        "synonyms": info(tag),
        "format": info([[1]]),
        "NOPERM": ErrorReply("NOPERM no"),
    }
    replies = listing(supported | refused) | {"FT.SYNDUMP synonyms": [b"car", [b"1"]], "FT.ALIASLIST hashes": [b"current"]}
    send(other, [*CREATIONS, "HSET a:1 g x;Y"])
    output = cut_over(SearchPrimary(other, rdb(tmp_path / "a.rdb", METADATA), stream("HSET a:1 g x;Y"), replies), node)
    assert definitions(node) == definitions(other), output
    assert found(node, "current", "@g:{Y}") == [b"a:1"]
    for reason in refused:
        assert reason.lower() in output.split(f'not imported: the search index "{reason}": ')[1].splitlines()[0].lower()
        assert f'only the source lists the search index "{reason}"' in output

    # Quorate's own FT.INFO.
    node.call("FLUSHALL")
    output = cut_over(Primary(other, tmp_path / "a.rdb", stream("HSET a:1 g x;Y")), node)
    assert definitions(node) == definitions(other) and "only the" not in output, output

    node.call("FLUSHALL")
    assert "FT._LIST has failed" in cut_over(SearchPrimary(other, tmp_path / "a.rdb", stream("HSET a:1 g x;Y"), {"FT._LIST": ErrorReply("NOPERM")}), node)


def test_replicated_commands_change_indexes_and_never_delete_keys(node, other, tmp_path):
    lines = ["HSET kept g x n 1", "HSET deleted g x", "FT._CREATEIFNX main SCHEMA g TAG", "INCR once", "_FT._ALTERIFNX main SCHEMA ADD n NUMERIC"]
    for drop in ("FT._DROPINDEXIFX gone DD", "_FT._DROPINDEXIFX gone _FORCEKEEPDOCS", "FT._DROPIFX gone", "FT.DROPINDEX gone DD"):
        lines += ["_FT._CREATEIFNX gone SCHEMA g TAG", "MULTI", "DEL deleted", drop, "HINCRBY kept n 1", "EXEC", drop]
    lines += ["FT._CREATEIFNX sounds SCHEMA t TEXT PHONETIC dm:en"]
    lines += ["FT.CREATE shapes SCHEMA g TAG", "FT._ALTERIFNX shapes SCHEMA ADD s GEOSHAPE", "FT.CREATE words SCHEMA t TEXT", "FT.SYNUPDATE words 1 car auto"]
    lines += [f"FT._ALIASADDIFNX {alias} main" for alias in ("current", "current", "removed", "moved")]
    lines += ["FT._ALIASDELIFX removed", "FT._ALIASDELIFX removed", "FT.ALIASUPDATE moved sounds"]
    send(other, ["HSET kept g x n 5", "SET once 1", "FT.CREATE main SCHEMA g TAG n NUMERIC"])

    def check(output):
        assert definitions(node) == definitions(other), output
        assert sorted(node.call("KEYS", "*")) == [b"kept", b"once"] and node.call("GET", "once") == b"1"
        assert found(node, "current", "@n:[5 5]") == [b"kept"]
        for alias in ("removed", "moved"):
            with pytest.raises(ErrorReply, match="Unknown index name"):
                node.call("FT.INFO", alias)
        assert [line.split('"')[1] for line in output.splitlines() if line.startswith("not imported")] == ["sounds", "shapes", "words", "moved"]
        assert '"gone" with its documents' in output and "has failed" not in output

    # FT.INFO is ahead of the stream, and does not show PHONETIC.
    replies = {"FT._LIST": ["main", "sounds"], "FT.INFO sounds": info(attribute("t", "t", "TEXT WEIGHT 1"))}
    check(cut_over(SearchPrimary(other, rdb(tmp_path / "a.rdb"), stream(*lines), replies), node))
    (tmp_path / "a.aof").write_bytes(stream(*lines))
    check(load(node, tmp_path / "a.aof"))


def test_a_flush_drops_indexes_although_the_user_may_not_flush(node, make_cluster, tmp_path):
    target = make_cluster().start(1).nodes[0]
    target.call("ACL", "SETUSER", "default", "-flushall")
    send(node, ["FT.CREATE i SCHEMA after TAG"])
    lines = ["FT._CREATEIFNX i SCHEMA before TAG", "FT._CREATEIFNX j SCHEMA before TAG", "FLUSHALL", "FT._CREATEIFNX i SCHEMA after TAG"]
    cut_over(Primary(node, rdb(tmp_path / "a.rdb"), stream(*lines)), target)
    assert definitions(target) == definitions(node)


def test_an_export_prints_its_indexes_and_an_import_creates_them(node, other, beside, tmp_path):
    odd, file = b"a \"b' \\\n\xff$(c)`d`\x1b", tmp_path / "a.rdb"
    send(other, [*CREATIONS, "HSET a:1 g x", "FT.ALIASADD current hashes", "SELECT 3", ["FT.CREATE", odd, "PREFIX", 1, odd, "SCHEMA", odd, "TAG"]])

    def check():
        assert [definitions(node, db) for db in (0, 3)] == [definitions(other, db) for db in (0, 3)]
        assert found(node, "current", "@g:{x}") == [b"a:1"]

    script = quorate("export", file, "--addr", addr(other)).split("redis-cli:\n")[1]
    assert len(script.splitlines()) == 7 and script.isascii() and not any(text in script for text in ("$(", "`", "\x1b"))
    subprocess.run(["redis-cli", "-p", str(node.port)], input=script + "HSET a:1 g x\n", text=True, check=True, timeout=60)
    check()
    assert "not imported" not in load(node, file)
    check()
    assert '"hashes": Index already exists' in quorate("import", file, "--into", addr(node), "--merge")

    quorate("backup", "--to", tmp_path / "backup", "--addr", addr(other))
    assert quorate("export", tmp_path / "b.rdb", "--from", tmp_path / "backup").endswith(script)
    assert beside.redis("redis72", f"dir {tmp_path}", "dbfilename a.rdb").call("KEYS", "*") == [b"a:1"]


def test_a_damaged_definition_in_a_file_is_refused(node, tmp_path):
    for value in (b"", b"*3\r\n", encode("0"), encode("-1", "i")):
        assert "index is damaged" in refusal(node, rdb(tmp_path / "a.rdb", b"\xfa\x0dquorate-index" + bytes([len(value)]) + value))
