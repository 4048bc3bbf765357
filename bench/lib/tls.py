"""Certificates, server options and loads for measurements with TLS."""

import subprocess
import sys

TLS_OFFSET = 50
CLIENTS = 50
SIZE = 64
FILES = {"cert-file": "localhost.crt", "key-file": "localhost.key", "ca-cert-file": "ca.crt"}
CELLS = [("set", 1, 45_000), ("set", 16, 350_000), ("get", 1, 45_000), ("get", 16, 350_000)]


def run(port: int, test: str, pipeline: int, requests: int, more: tuple[str, ...]) -> float:
    """Commands a second, by redis-benchmark: it can do TLS."""
    argv = ["redis-benchmark", "-p", str(port), "-t", test, "-c", str(CLIENTS), "-P", str(pipeline), "-n", str(requests), "-d", str(SIZE),
            "-r", "100000", "--csv", *more]  # fmt: skip
    out = subprocess.run(argv, capture_output=True, text=True, timeout=300).stdout
    row = [line for line in out.splitlines() if line.upper().startswith(f'"{test.upper()}')]
    if not row:
        sys.exit(f"redis-benchmark said nothing useful: {out[:300]}")
    return float(row[0].split(",")[1].strip('"'))


def create_certificates(binary: str, folder: str) -> tuple[str, ...]:
    """Returns the options with which redis-benchmark trusts them."""
    subprocess.run([binary, "tls", "init", "--dir", f"{folder}/tls"], check=True, stdout=subprocess.DEVNULL)
    return "--tls", "--cacert", f"{folder}/tls/ca.crt"


def quorate_options(folder: str, port: int) -> list[str]:
    """Adds a TLS port to the node that listens on `port`."""
    given = [f"tls-{name}={folder}/tls/{file}" for name, file in FILES.items()]
    given += [f"tls-port={port + TLS_OFFSET}", "tls-auth-clients=no"]
    return [part for setting in given for part in ("--set", setting)]
