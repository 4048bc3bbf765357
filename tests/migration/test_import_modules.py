"""Import, export and comparison of JSON documents and filters. No package has Redis's modules, so the files and the source are built here."""

import contextlib
import json
import re
import select
import socket
import socketserver
import string
import struct
import threading

import pytest
from support.resp_client import Connection, ErrorReply, encode
from support.transfer import LIBRARY, addr, contents, fill, quorate, send
from test_import_inputs import RDB_END, RDB_HEAD, beside, load, node, refusal, shared_node  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.slow_elections
FAR_MS = 4_000_000_000_000
LETTERS = string.ascii_uppercase + string.ascii_lowercase + string.digits + "-_"


@pytest.fixture
def other(make_cluster):
    return make_cluster().start(1).nodes[0]


def length(number):
    return bytes([number]) if number < 64 else b"\x81" + struct.pack(">Q", number)


def module_data(name, version, *items):
    id = sum(LETTERS.index(letter) << (58 - 6 * at) for at, letter in enumerate(name)) + version
    return length(id) + b"".join(b"\x02" + length(item) if isinstance(item, int) else b"\x05" + length(len(item)) + item for item in items) + b"\0"


def module_key(key, *data):
    return b"\x07" + length(len(key)) + key + module_data(*data)


def payload(*data):
    """Without a checksum, as in a replication stream."""
    return b"\x07" + module_data(*data) + b"\x0b" + bytes(9)


def aux(name, *items):
    return b"\xf7" + module_data(name, 2, 1, *items)


def rdb(path, *parts):
    path.write_bytes(RDB_HEAD + b"".join(parts) + RDB_END)
    return path


def stream(*lines):
    return b"".join(encode(*(line.split() if isinstance(line, str) else line)) for line in lines)


def chunks(node, family, key):
    """The commands with which an AOF rewrite saves a filter."""
    lines, cursor = [], 0
    while (chunk := node.call(f"{family}.SCANDUMP", key, cursor))[0]:
        lines.append([f"{family}.LOADCHUNK", key, *chunk])
        cursor = chunk[0]
    return lines


def serialized(reply):
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(map(serialized, reply))
    if isinstance(reply, bytes):
        return b"$%d\r\n%s\r\n" % (len(reply), reply)
    return b"$-1\r\n" if reply is None else ({int: ":", str: "+", ErrorReply: "-"}[type(reply)] + f"{reply}\r\n").encode()


def warned(output):
    """The keys that an import has warned of."""
    return set(re.findall(r'WARNING: key "(.*?)" may differ', output))


class Primary(socketserver.ThreadingTCPServer):
    """Replicates a given RDB file and stream. A node answers the reads, so a test decides what the commands did on the source."""

    daemon_threads = True
    ID = "a" * 40

    def __init__(self, node, file, commands, dumps=None):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.node, self.file, self.commands = node, file.read_bytes(), commands
        self.dumps = dumps or {}
        self.url = f"redis://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def finish_request(self, request, address):
        with contextlib.suppress(OSError), self.node.connect(60) as backend:
            client = Connection(address, 300, request)
            while (line := client.receive())[0] != b"PSYNC":
                request.sendall(serialized(self.answer(line, backend)))
            if line[1] == b"?":
                request.sendall(f"+FULLRESYNC {self.ID} 0\r\n${len(self.file)}\r\n".encode() + self.file + self.commands)
            else:
                request.sendall(b"+CONTINUE\r\n" + self.commands[int(line[2]) - 1 :])
            while request.recv(4096):
                pass

    def answer(self, line, backend):
        if line[0] in (b"QUORATE", b"REPLCONF", b"CLUSTER"):
            return ErrorReply("ERR unknown command")
        if line[0] == b"INFO" and line[1:] != [b"keyspace"]:
            return f"role:master\r\nmaster_replid:{self.ID}\r\nmaster_repl_offset:{len(self.commands)}\r\n".encode()
        if line[0] == b"DUMP" and line[1] in self.dumps:
            return self.dumps[line[1]]
        return backend.pipeline([line])[0]


def test_a_file_with_both_json_encodings_and_empty_metadata(node, tmp_path):
    large, deep = json.dumps(["x" * 100] * 9000, separators=(",", ":")).encode(), b"[" * 128 + b"]" * 128
    file = rdb(
        tmp_path / "a.rdb",
        aux("ft_index0", 0),
        aux("scdtype00"),
        module_key(b"large", "ReJSON-RL", 3, large),
        b"\xfc" + struct.pack("<Q", FAR_MS) + module_key(b"cbor", "ReJSON-RL", 4, b"\xa1\x61a\x82\x01\xf9\x3e\x00"),
        module_key(b"deep", "ReJSON-RL", 3, deep),
    )
    output = load(node, file)
    assert "verified 3 keys: 0 differences" in output and "not imported" not in output
    assert send(node, ["JSON.GET large", "JSON.GET cbor", "PEXPIRETIME cbor", "JSON.GET deep"]) == [large, b'{"a":[1,1.5]}', FAR_MS, deep]


def test_other_module_data_is_reported_by_name(node, tmp_path):
    for part, reason in [
        (module_key(b"k", "TSDB-TYPE", 6, bytes(300_000), 1), 'module TSDB-TYPE, such as key "k"'),
        (module_key(b"k", "ReJSON-RL", 9, b"1"), "ReJSON-RL in encoding version 9"),
        (module_key(b"k", "ReJSON-RL", 3, b"[" * 200 + b"]" * 200), "beyond the limits"),
        (module_key(b"k", "MBbloom--", 4, 0, 2**60), "damaged"),
        (aux("ft_index0", 1, b"index"), "search indexes"),
    ]:
        file = rdb(tmp_path / "a.rdb", part, module_key(b"good", "ReJSON-RL", 3, b"1"))
        assert reason in refusal(node, file)
        assert reason in load(node, file, "--skip-unsupported") and node.call("KEYS", "*") == [b"good"]


def test_an_aof_gives_the_values_of_redis_or_says_that_it_cannot(node, tmp_path):
    send(node, [["BF.MADD", "b", *range(300)], ["CF.INSERT", "c", "ITEMS", *range(300)]])
    dumps, bloom, cuckoo, file = send(node, ["DUMP b", "DUMP c"]), chunks(node, "BF", "b"), chunks(node, "CF", "c"), tmp_path / "a.aof"
    merges = ['JSON.MERGE d $ {"a":null,"b":1}', 'JSON.MERGE d $.c {"n":null}', 'JSON.MERGE d .e {"n":null}', 'JSON.MERGE d $ {"b":null}']
    full = ["BF.INSERT full CAPACITY 1 ERROR 0.01 NONSCALING ITEMS a b", "BF.ADD full c"]
    file.write_bytes(stream(*bloom, *cuckoo, "CF.COMPACT c", *merges, *full, ["RESTORE", "r", 0, payload("ReJSON-RL", 3, b"7")]))
    assert "WARNING" not in load(node, file)
    assert send(node, ["DUMP b", "DUMP c", "JSON.GET d", "JSON.GET r"]) == [*dumps, b'{"a":null,"c":{"n":null},"e":{"n":null}}', b"7"]

    file.write_bytes(stream(cuckoo[0], "JSON.SET d $ [1]", "JSON.NUMINCRBY d $[0,0] 1", "JSON.SET e $ [1]", "JSON.DEL e $[0]"))
    output = load(node, file)
    assert warned(output) == {"c", "d", "e"}
    for line, reason in [
        (f"JSON.NUMMULTBY d $ {2**62}", "JSON.NUMMULTBY"),
        ("CF.DEL missing a", "CF.DEL"),
        (["RESTORE", "r", 0, payload("TopK-TYPE", 0, 1)], "TopK-TYPE"),
    ]:
        file.write_bytes(stream("JSON.SET d $ 100", line))
        assert reason in refusal(node, file) and reason in load(node, file, "--skip-unsupported")
    for line in [f"JSON.NUMMULTBY d $ {2**62}", "JSON.NUMPOWBY d $ 2"]:
        file.write_bytes(stream("JSON.SET d $ 100", line))
        assert warned(load(node, file, "--skip-unsupported")) == {"d"}


def test_the_cut_over_corrects_what_the_source_has_executed_differently(node, other, beside, tmp_path):
    same = ["MULTI", "JSON.ARRAPPEND d $ 2", "BF.MADD b x y", "CF.ADD c x", "CF.ADD c y", "CF.DEL c x", "EXEC"]
    send(other, ["JSON.SET d $ [1]", *same, "CF.ADD loaded x", "JSON.SET twice $ [3]", f"PEXPIREAT twice {FAR_MS}"])
    send(other, ["SELECT 3", 'JSON.SET merged $ {"a":null}'])
    different = ["JSON.SET twice $ [1]", "JSON.NUMINCRBY twice $[0,0] 1", f"PEXPIREAT twice {FAR_MS}", chunks(other, "CF", "loaded")[0]]
    different += ["JSON.SET emptied $ [1]", "JSON.DEL emptied $[0]"]
    file = rdb(tmp_path / "a.rdb", aux("ft_index0", 0), module_key(b"d", "ReJSON-RL", 3, b"[1]"))
    with Primary(other, file, stream(*same, *different, "SELECT 3", 'JSON.MERGE merged $ {"a":null}')) as source:
        beside.quorate("import", source.url, "--into", addr(node)).wait_says(": 0 bytes behind")
        assert send(node, ["JSON.GET d", "JSON.GET twice", "CF.EXISTS loaded x"]) == [b"[1,2]", b"[2]", 0]
        assert "corrected 4 documents" in quorate("import", source.url, "--into", addr(node), "--cut-over", "--samples", 1)
    reads = [*(f"DUMP {key}" for key in ("d", "b", "c", "loaded", "twice", "emptied")), "PEXPIRETIME twice", "SELECT 3", "JSON.GET merged"]
    assert send(node, reads) == send(other, reads)


def test_an_aof_warns_of_exactly_the_keys_whose_commands_servers_execute_differently(node, tmp_path):
    start = '{"n":1,"x":0.5,"s":"a","t":true,"l":[[1,2],[3]]}'
    common = ["NUMINCRBY k $.l[*][-1] 2", "SET k ['é'] 0.25", "ARRTRIM k l 0 0", 'STRAPPEND k .s "1e400"', "CLEAR k $.l", "DEL k $.n", "TOGGLE k $.*"]
    everywhere = ["DEL k $.l[?(@[0]>1)]", "DEL k $.l[0:1]", "DEL k $..n", "NUMINCRBY k $.l[*][-2] 1", "MERGE k $.n null", "MSET k $.a 1 k $.b 2"]
    everywhere += ["SET k $.x 0.30000000000000004", r'SET k $["\\u00e9"] 1', "DEL k $.l[*]"]
    at_valkey = ["CLEAR k $.*", "ARRTRIM k $.l -1 5", "NUMINCRBY k $.x 0.5", f"NUMINCRBY k $.n {2**53}", "SET k $.l[*][0] 1", f"SET k $.n {2**64}"]
    at_valkey += ['SET k $.n {"a":1,"a":2}', "SET k $['a/b'] 1"]
    lines = []
    for group, writes in {"common": common, "everywhere": everywhere, "valkey": at_valkey}.items():
        for at, write in enumerate(writes):
            lines += [f"JSON.SET {group}{at} $ {start}", "JSON." + write.replace(" k ", f" {group}{at} ")]
    lines += ["BF.ADD bloom a", "CF.ADD old a", "RENAME old renamed", "CF.ADD gone a", "DEL gone", "CF.RESERVE sized 100", "CF.ADD sized a"]
    lines += ["CF.RESERVE skips 100", "CF.INSERTNX skips ITEMS a a", "BF.RESERVE stated 0.01 9 EXPANSION 2", "BF.MADD stated a a"]
    lines += ["BF.RESERVE coarse 0.5 9 EXPANSION 2", "BF.INSERT inserted CAPACITY 9 ERROR 0.3 EXPANSION 2 ITEMS a"]

    expected = {"bloom", "renamed", "skips", "coarse", "inserted", *(f"everywhere{at}" for at in range(len(everywhere)))}
    for writer, more in [(b"redis-ver", 0), (b"valkey-ver", len(at_valkey))]:
        file = tmp_path / "a.aof"
        file.write_bytes(RDB_HEAD + b"\xfa" + length(len(writer)) + writer + b"\x019" + RDB_END + stream(*lines))
        output = load(node, file)
        assert warned(output) == expected | {f"valkey{at}" for at in range(more)}
        assert "0 differences" not in output and 'settings of some filters, such as key "sized"' in output


LOSSY = {b"digits": b"[1.00000000000000000001]", b"names": b'{"a":1,"a":2}'}


def test_a_loss_in_decoding_is_reported_by_key(node, tmp_path):
    keys = [module_key(key, "ReJSON-RL", 3, text) for key, text in {**LOSSY, b"exact": b"[1.50,1e2]"}.items()]
    keys.append(module_key(b"floats", "ReJSON-RL", 4, b"\xd8\x55\x44" + struct.pack("<f", 0.1)))
    output = load(node, rdb(tmp_path / "a.rdb", *keys))
    assert warned(output) == {"digits", "names", "floats"} and "0 differences" not in output
    assert "CONFIG SET announce-mode standalone" in output

    file = tmp_path / "a.aof"
    file.write_bytes(stream(["RESTORE", "r", 0, payload("ReJSON-RL", 3, LOSSY[b"names"])]))
    assert warned(load(node, file)) == {"r"}


def with_checksum(unchecked):
    crc = 0
    for byte in unchecked[:-8]:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x95AC9329AC4BC9B5 if crc & 1 else 0)
    return unchecked[:-8] + struct.pack("<Q", crc)


@pytest.mark.extended
def test_a_comparison_sees_what_the_decoder_drops_and_a_failed_command_is_copied(node, other, tmp_path):
    send(other, [*(["JSON.SET", key, "$", text] for key, text in LOSSY.items()), "JSON.SET power $ 8", "JSON.SET created $ [0.5]"])
    dumps = {key: with_checksum(payload("ReJSON-RL", 3, text)) for key, text in LOSSY.items()}
    file = rdb(tmp_path / "a.rdb", *(module_key(key, "ReJSON-RL", 3, text) for key, text in LOSSY.items()))
    commands = stream("JSON.SET power $ 2", "JSON.NUMPOWBY power $ 3", "JSON.SET created $ [0.5] FPHA FP32")
    with Primary(other, file, commands, dumps) as source:
        output = quorate("import", source.url, "--into", addr(node), "--cut-over")
        assert warned(output) == {"digits", "names"} and "compared 4 keys: 2 differences" in output
        assert "the source is a standalone server" in output
        assert send(node, ["JSON.GET power", "JSON.GET created"]) == [b"8", b"[0.5]"]
        output = quorate("compare", addr(node), source.url, ends_with=1)
    assert '"digits": the values differ. In B it has a number' in output and '"names": the values differ. In B it repeats' in output


class ReplyLoss(socketserver.ThreadingTCPServer):
    """Passes connections on to a node. Once, it closes the connection in place of a reply that has a given text."""

    daemon_threads = True

    def __init__(self, node, text):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.node, self.text = node, text
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def finish_request(self, request, address):
        with contextlib.suppress(OSError), socket.create_connection(self.node.address) as backend:
            while data := (ready := select.select([request, backend], [], [])[0][0]).recv(1 << 16):
                if ready is backend and self.text and self.text in data:
                    self.text = None
                    return
                (request if ready is backend else backend).sendall(data)


@pytest.mark.extended
def test_a_failed_command_stops_the_cut_over_although_its_reply_is_lost(node, other, tmp_path):
    node.call("FLUSHALL")
    lines = [f"SET k{n} v" for n in range(300)]
    send(other, [*lines, "SET k7 new"])
    commands = stream(*lines, "SET k7 new NEWOPTION")
    with Primary(other, rdb(tmp_path / "a.rdb"), commands) as source, ReplyLoss(node, b"-ERR syntax") as relay:
        output = quorate("import", source.url, "--into", f"127.0.0.1:{relay.server_address[1]}", "--cut-over", "--samples", "1", ends_with=1)
    assert "comparing all keys despite --samples" in output and '"k7": the values differ' in output
    quorate("import", "--finish", "--into", addr(node))


def test_equal_bloom_filters_of_two_servers_compare_equal(node, other):
    node.call("FLUSHALL")
    node.call("BF.RESERVE", "k", 0.01, 1000, "NONSCALING")
    for error, differences in [(0.01, 0), (0.010000000001, 1)]:
        header = struct.pack("<QIIIQQQddIQB", 0, 1, 13, 0, 1200, 9600, 0, error, 9.585058377367446, 7, 1000, 0)
        assert send(other, ["DEL k", ["BF.LOADCHUNK", "k", 1, header]])[1] == "OK"
        quorate("compare", addr(node), addr(other), ends_with=differences)


def test_export_and_compare(node, other, beside, tmp_path):
    fill(other, 1)
    plain = contents(other)
    send(other, ['JSON.SET d $ {"a":[1,2],"b":{"x":0.1,"y":2}}', ["BF.MADD", "b", *range(300)], "CF.ADD c x", f"PEXPIREAT b {FAR_MS}"])
    assert "WARNING: the file has 3 JSON" in quorate("export", tmp_path / "all.rdb", "--addr", addr(other))
    load(node, tmp_path / "all.rdb")
    reads = ["DUMP d", "DUMP b", "DUMP c", "PEXPIRETIME b"]
    assert send(node, reads) == send(other, reads)
    send(node, ['JSON.SET d $ {"b":{"y":2,"x":0.1},"a":[1,2]}'])
    quorate("compare", addr(other), addr(node))
    send(node, ["JSON.SET d $.a [2,1]", "BF.ADD b new", "CF.ADD c x"])
    assert quorate("compare", addr(other), addr(node), ends_with=1).count("the values differ") == 3

    assert "left out: 3 JSON" in quorate("export", tmp_path / "plain.rdb", "--addr", addr(other), "--skip-modules")
    redis = beside.redis("redis72", f"dir {tmp_path}", "dbfilename plain.rdb")
    assert contents(redis) == plain and LIBRARY.encode() in redis.call("FUNCTION", "LIST", "WITHCODE")[0]
    output = quorate("compare", addr(other), addr(redis), "--skip-modules")
    assert "3 keys are skipped" in output and f"compared {len(plain)} keys" in output
    redis.call("SET", "d", 1)
    assert ": 1 differences" in quorate("compare", addr(other), addr(redis), "--skip-modules", ends_with=1)
