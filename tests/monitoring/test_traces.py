"""Traces of writes reach a collector: the parts of all nodes make one, and a client's write is in the client's own."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply

pytestmark = pytest.mark.slow_elections

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


class Collector(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.spans = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self):
        # `serve_forever` would spin on the closed socket.
        self.shutdown()
        super().server_close()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        for resource in body["resourceSpans"]:
            about = {entry["key"]: entry["value"]["stringValue"] for entry in resource["resource"]["attributes"]}
            for scope in resource["scopeSpans"]:
                self.server.spans += [{**span, "node": about["service.instance.id"]} for span in scope["spans"]]
        self.send_response(200 if self.path == "/v1/traces" else 404)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def test_a_write_is_followed_from_its_client_to_all_nodes(make_cluster):
    with Collector() as collector:
        cluster = make_cluster(settings=[f"otlp-endpoint=http://127.0.0.1:{collector.server_port}", "otlp-every=0"])
        cluster.start(3)
        with cluster.others(cluster.leader())[0].connect() as client:
            client.call("SET", "before", 1)
            client.call("CLIENT", "SETINFO", "TRACEPARENT", f"00-{TRACE}-{PARENT}-01")
            client.call("SET", "traced", 1)
            client.call("CLIENT", "SETINFO", "TRACEPARENT", "")
            client.call("SET", "after", 1)
            with pytest.raises(ErrorReply, match="traceparent looks like"):
                client.call("CLIENT", "SETINFO", "TRACEPARENT", "00-1-2-3")
        eventually(lambda: len(collector.spans) >= 5, "the spans come")
        names = sorted(span["name"] for span in collector.spans)
        assert names == ["apply", "gather", "replicate", "write", "write"]
        (own,) = (span for span in collector.spans if span["traceId"] == TRACE)
        (write,) = (span for span in collector.spans if span["name"] == "write" and span is not own)
        assert own["parentSpanId"] == PARENT and own["links"] == [{"traceId": write["traceId"], "spanId": write["spanId"]}]
        assert 0 < int(own["endTimeUnixNano"]) - int(own["startTimeUnixNano"]) < 10e9


def test_a_sampled_batch_is_told_of_by_each_node(make_cluster):
    with Collector() as collector:
        cluster = make_cluster(settings=[f"otlp-endpoint=http://127.0.0.1:{collector.server_port}", "otlp-every=1"])
        cluster.start(3)
        cluster.leader().call("SET", "b", 1)  # of the first shard
        about = {"quorate.entry": cluster.leader().digest(0)[0], "quorate.shard": 0}
        about = [{"key": key, "value": {"intValue": str(value)}} for key, value in about.items()]

        def parts():
            of_entry = [span for span in collector.spans if all(a in span["attributes"] for a in about)]
            return {(span["name"], span["node"]) for span in of_entry}, {span["traceId"] for span in of_entry}

        eventually(lambda: len(parts()[0]) == 6, "three nodes tell their parts")
        assert len(parts()[1]) == 1 and len({node for name, node in parts()[0] if name == "apply"}) == 3
