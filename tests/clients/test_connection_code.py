"""The blocks of docs/guides/clients.md and cluster-clients.md run as printed, and their clients continue after the leader is killed.

Each block becomes part of a program that writes a key, prints `calm`, and waits for a line. It then retries a second write, and prints the
first key.
"""

import os
import re
import select
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.cluster import REPOSITORY

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

HERE = Path(__file__).parent
GUIDE = REPOSITORY / "docs/guides/clients.md"
CLUSTER_GUIDE = REPOSITORY / "docs/guides/cluster-clients.md"
# A program that takes longer hangs.
LIMIT_S = 120

# Both keys are in one slot: separate logs elect their leaders at different times.
PROGRAMS = {
    "python": """
import time
BLOCK
client.set("{tag}before", "kept")
print("calm", flush=True)
input()
for _ in range(600):
    try:
        client.set("{tag}after", "written")
        break
    except Exception:
        time.sleep(0.1)
print(client.get("{tag}before").decode())
""",
    "js": """
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
BLOCK
await client.set("{tag}before", "kept");
console.log("calm");
await once(process.stdin, "data");
for (let tries = 0; tries < 600 && !(await client.set("{tag}after", "written").catch(() => false)); tries++) await sleep(100);
console.log(await client.get("{tag}before"));
process.exit(0);
""",
    "go": """
package main

import ("context"; "fmt"; "time"; "github.com/redis/go-redis/v9")

func main() {
BLOCK
ctx := context.Background()
client.Set(ctx, "{tag}before", "kept", 0)
fmt.Println("calm")
fmt.Scanln()
for tries := 0; tries < 600 && client.Set(ctx, "{tag}after", "written", 0).Err() != nil; tries++ { time.Sleep(100 * time.Millisecond) }
fmt.Println(client.Get(ctx, "{tag}before").Val())
}
""",
    "rust": """
use redis::TypedCommands;

fn main() -> Result<(), Box<dyn std::error::Error>> {
BLOCK
client.set("{tag}before", "kept")?;
println!("calm");
std::io::stdin().read_line(&mut String::new())?;
for _ in 0..600 {
    if client.set("{tag}after", "written").is_ok() { break; }
    std::thread::sleep(std::time::Duration::from_millis(100));
}
println!("{}", client.get("{tag}before")?.unwrap_or_default());
Ok(())
}
""",
    "php": """<?php
BLOCK
$client->set("{tag}before", "kept");
echo "calm\\n";
fgets(STDIN);
for ($tries = 0; $tries < 600; $tries++) {
    try { if ($client->set("{tag}after", "written")) break; } catch (RedisException) {}
    usleep(100000);
}
echo $client->get("{tag}before"), "\\n";
""",
}


def block_of(guide, library):
    """Its language and its code."""
    section = guide.read_text().partition(f"\n### {library}\n")[2].partition("\n#")[0]
    (block,) = re.findall(r"^```(\w+)\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
    return block


def with_addresses(code, ports):
    """Replaces each host name, and the port that follows it."""
    return re.sub(r"\b(node\d|proxy)\b(.*?)6379", lambda found: f"127.0.0.1{found[2]}{ports[found[1]]}", code)


def build_go(source, folder):
    tools = REPOSITORY / ".tools/go-redis"
    environment = os.environ | {
        "PATH": f"{tools}/go/bin:{os.environ['PATH']}",
        "GO111MODULE": "off",
        "GOPATH": str(tools / "gopath"),
        "GOCACHE": str(tools / "build-cache"),
        "CGO_ENABLED": "0",
        "XDG_CONFIG_HOME": str(tools / "config"),
    }
    (folder / "main.go").write_text(source)
    subprocess.run(["go", "build", "-o", "program", "main.go"], cwd=folder, env=environment, check=True, timeout=900)
    return folder / "program"


def build_rust(source, folder):
    """Shares the dependencies of the program in rust/, and their build."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")) / "clients"
    for name in ("Cargo.toml", "Cargo.lock"):
        shutil.copy(HERE / "rust" / name, folder)
    (folder / "src/bin").mkdir(parents=True)
    (folder / "src/bin/connection_code.rs").write_text(source)
    subprocess.run(["cargo", "build", "--quiet", "--locked", "--target-dir", target], cwd=folder, check=True, timeout=900)
    return target / "debug/connection_code"


@pytest.fixture
def command_for(request, tmp_path):
    """Call it with a language and a program's source."""

    def make(language, source):
        if language == "python":
            return [sys.executable, "-c", source]
        if language == "js":
            request.getfixturevalue("node_packages")
            return ["node", "--input-type=module", "--eval", source]
        if language == "go":
            # It installs Go and the library.
            request.getfixturevalue("go_program")
            return [build_go(source, tmp_path)]
        if language == "rust":
            return [build_rust(source, tmp_path)]

        assert language == "php"
        if not shutil.which("phpredis"):
            pytest.skip("tools/install-tools fetches phpredis where apt-get is installed")
        (tmp_path / "program.php").write_text(source)
        return ["phpredis", tmp_path / "program.php"]

    return make


def assert_survives_a_failover(block, cluster, command_for, single=None):
    """`node1` is the leader. `single` takes the place of `proxy`, which is a follower by default."""
    leader = cluster.leader()
    follower, other = cluster.others(leader)
    language, code = block
    code = with_addresses(code, {"node1": leader.port, "node2": follower.port, "node3": other.port, "proxy": (single or follower).port})
    command = command_for(language, PROGRAMS[language].replace("BLOCK", code))

    with subprocess.Popen(command, cwd=HERE, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            # valkey-glide logs its redirections to standard output.
            assert select.select([program.stdout], [], [], LIMIT_S)[0] and "calm\n" in program.stdout
            leader.kill()
            printed, _ = program.communicate("killed\n", timeout=LIMIT_S)
        finally:
            program.kill()

    assert program.returncode == 0 and "kept" in printed.splitlines(), printed
    assert as_plain_client(follower, "GET", "{tag}after") == b"written"


def as_plain_client(node, *command):
    with node.connect() as connection:
        return connection.pipeline([("QUORATE", "REDIRECT", "OFF"), command])[1]


@pytest.mark.parametrize(
    ("library", "mode", "single_address"),
    [
        *((library, mode, None) for library in ("redis-py", "ioredis", "node-redis", "go-redis") for mode in ("auto", "standalone")),
        ("Rust `redis`", "auto", "proxy"),
        ("phpredis", "auto", "proxy"),
        ("valkey-glide", "standalone", "proxy"),
        # A load balancer may choose a follower.
        ("valkey-glide", "standalone", "follower"),
    ],
)
def test_a_block_survives_a_failover(library, mode, single_address, make_cluster, start_proxy, command_for):
    cluster = make_cluster([f"announce-mode={mode}"]).start(3)
    follower, _ = cluster.others(cluster.leader())
    proxy = start_proxy(follower.port).wait_fit(cluster.nodes) if single_address == "proxy" else None

    assert_survives_a_failover(block_of(GUIDE, library), cluster, command_for, proxy)


@pytest.mark.parametrize("library", ["redis-py", "ioredis", "node-redis", "go-redis", "valkey-glide"])
def test_a_cluster_block_survives_a_failover(library, make_cluster, command_for):
    cluster = make_cluster(["cluster-enabled=yes"]).start(3)

    assert_survives_a_failover(block_of(CLUSTER_GUIDE, library), cluster, command_for)
