"""Nodes with 1 KB values, and a client that measures their pauses."""

import os
import socket
import subprocess
import sys
import threading
import time

PORT = 6451
VALUE_BYTES = 1024
PIPELINE = 1000


def encode(*words):
    parts = [w if isinstance(w, bytes) else str(w).encode() for w in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts)


class Client:
    """One connection."""

    def __init__(self, port):
        self.sock = socket.create_connection(("127.0.0.1", port), 30)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.sock.makefile("rb")

    def call(self, *words):
        self.sock.sendall(encode(*words))
        return self.reply()

    def reply(self):
        line = self.file.readline()
        if line[:1] in b"$=" and line != b"$-1\r\n":
            return self.file.read(int(line[1:]) + 2)
        return line

    def info(self, section):
        lines = self.call("INFO", section).decode().split("\r\n")
        return dict(line.split(":", 1) for line in lines if ":" in line)


class Node:
    def __init__(self, binary, folder, number, join, settings):
        self.port = PORT + number
        argv = [binary, "server", "--listen", f"127.0.0.1:{self.port}", "--data-dir", f"{folder}/node{number}"]
        argv += [part for s in settings for part in ("--set", s)]
        argv += ["--join", f"127.0.0.1:{join}", "--cluster-secret-file", f"{folder}/node0/cluster-secret"] if join else []
        self.log = open(f"{folder}/node{number}.txt", "wb")
        self.process = subprocess.Popen(argv, stdout=self.log, stderr=self.log)
        deadline = time.monotonic() + 60
        while True:
            try:
                if Client(self.port).call("SET", "up", 1).startswith(b"+OK"):
                    return
            except OSError:
                pass
            if time.monotonic() > deadline or self.process.poll() is not None:
                sys.exit(f"node {number} does not serve: see {self.log.name}")
            time.sleep(0.1)

    def memory(self):
        """(resident, highest resident since the start) in bytes."""
        with open(f"/proc/{self.process.pid}/status") as status:
            fields = dict(line.split(":", 1) for line in status)
        return tuple(int(fields[name].split()[0]) * 1024 for name in ("VmRSS", "VmHWM"))

    def forget_highest(self):
        with open(f"/proc/{self.process.pid}/clear_refs", "w") as refs:
            refs.write("5")

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


def fill(port, keys):
    """SETs in pipelines, so that redis-benchmark finds every key that it picks."""
    client, value = Client(port), os.urandom(VALUE_BYTES)
    for start in range(0, keys, PIPELINE):
        batch = range(start, min(start + PIPELINE, keys))
        client.sock.sendall(b"".join(encode("SET", f"key:{n:012}", value) for n in batch))
        for _ in batch:
            answer = client.reply()
            assert answer == b"+OK\r\n", answer


class Probe(threading.Thread):
    """Asks every millisecond and remembers (when it asked, how long the answer took in ms, command)."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.client, self.ending, self.samples = Client(port), threading.Event(), []

    def run(self):
        n = 0
        while not self.ending.is_set():
            n += 1
            words = ("PING",) if n % 2 else ("SET", "probe", n)
            begin = time.monotonic()
            self.client.call(*words)
            self.samples.append((begin, (time.monotonic() - begin) * 1000, words[0]))
            time.sleep(0.001)

    def between(self, begin, end, command):
        taken = sorted(ms for at, ms, name in self.samples if begin <= at < end and name == command)
        if not taken:
            return None
        pick = lambda q: round(taken[min(len(taken) - 1, int(q * len(taken)))], 2)  # noqa: E731
        worst = [round(ms, 2) for ms in taken[-5:][::-1]]
        return {"n": len(taken), "p50": pick(0.5), "p99": pick(0.99), "p99.9": pick(0.999), "worst": worst}
