"""The settings that a test gives to the Python applications, and the file in which they record their handler calls."""

import json
import os
import time
from pathlib import Path
from typing import Any

NODES = os.environ["APP_NODES"].split()
PREFIX = os.environ["APP_PREFIX"]
DIRECTORY = Path(os.environ["APP_DIRECTORY"])
OPTIONS: dict[str, Any] = json.loads(os.environ["APP_OPTIONS"])
if "ca" in OPTIONS:
    OPTIONS["ssl_ca_certs"] = OPTIONS.pop("ca")


def record(event: str, job: Any) -> None:
    fields = {name: getattr(job, name) for name in ("id", "uid", "task", "attempts", "max_attempts")}
    with (DIRECTORY / event).open("a") as file:
        file.write(json.dumps(fields | {"pid": os.getpid()}) + "\n")


def is_blocked(job: Any) -> bool:
    return "barrier" in job.data and not (DIRECTORY / job.data["barrier"]).exists()


def block_forever() -> None:
    while True:
        time.sleep(1)
