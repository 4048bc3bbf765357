#!/usr/bin/env python3
"""Checks that the modules of the larger crates import only downwards. Also checks that the tools do not depend on the commands."""

import re
import sys
import tomllib
from pathlib import Path

CRATES = Path(__file__).resolve().parent.parent / "crates"

# From the lowest layer to the highest. A module may import those of its own layer and of lower ones.
LAYERS = {
    "admin": ["auth history pacing status traces", "metrics", "dashboard", "http"],
    "cluster": [
        "config failure_detector placement",
        "hanging_disk health hot_keys log_versions membership monitoring one_way_partition redundancy "
        "regions shards timelines upgrade",
        "disk_space start",
    ],
    "keyspace": ["state", "command", "entry", "psync restore", "lost_writes regions"],
    "replica": [
        "advice client disk_space durable histogram integrity runtime start_progress trace",
        "types",
        "clock codec timing",
        "changesets conflict_archive snapshot",
        "identity",
        "discard progress",
        "dropped",
        "transport",
        "raft",
        "write",
        "read",
        "backup",
        "replica",
        "recovery",
        "fuzzing",
    ],
    "server": ["process", "startup", "node subcommands", "cli"],
    "session": ["acl", "connection node origins psync pubsub regions search settings stats", "commands dispatch", "offload", "session", "serve"],
}
# A change of a command must not compile the tools again.
TOOLS = ("client", "torture")
COMMANDS = {"data", "keyspace", "script", "search", "session"}


def dependencies(crate: str) -> set[str]:
    """The crates of the workspace that a crate depends on, directly or not."""
    names = tomllib.loads((CRATES / crate / "Cargo.toml").read_text()).get("dependencies", {})
    direct = {name.removeprefix("quorate-") for name in names if name.startswith("quorate-")}
    return direct.union(*map(dependencies, direct))


def imports(path: Path) -> set[str]:
    """The top-level modules that a file names, without its comments and unit tests."""
    code = re.sub(r"//.*", "", path.read_text().split("#[cfg(test)]\nmod tests {")[0])
    lists = (re.sub(r"\{[^}]*\}", "", names) for names in re.findall(r"crate::\{(.*?)\};", code, re.DOTALL))
    return set(re.findall(r"crate::(\w+)", code)) | {name for names in lists for name in re.findall(r"(?:^|,)\s*(\w+)", names)}


def violations(crate: str) -> list[str]:
    """The imports of a crate that point upwards, and the modules that have no layer."""
    layer = {module: number for number, modules in enumerate(LAYERS[crate]) for module in modules.split()}
    source = CRATES / crate / "src"
    found = []
    for path in sorted(source.rglob("*.rs")):
        parts = path.relative_to(source).with_suffix("").parts
        if parts[0] in ("lib", "main") or {"tests", "golden"} & set(parts):
            continue
        name = path.relative_to(CRATES)
        if parts[0] not in layer:
            found.append(f"{name}: `{parts[0]}` has no layer in tools/layers.py")
            continue
        found += [f"{name}: imports `{other}`, which is above it" for other in sorted(imports(path)) if layer.get(other, 0) > layer[parts[0]]]
    return found


def main() -> None:
    """Exits with 1 if an import points upwards."""
    found = [text for crate in LAYERS for text in violations(crate)]
    found += [f"`{tool}` depends on `{crate}`" for tool in TOOLS for crate in sorted(dependencies(tool) & COMMANDS)]
    print("\n".join(found) or f"the imports of {len(LAYERS)} crates point downwards")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
