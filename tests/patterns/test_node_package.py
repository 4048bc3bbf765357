"""What only the Node.js package has: its module formats, its declarations, and its handling of the event loop and of ioredis."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.application import Application
from support.cluster import REPOSITORY, Cluster, Node, eventually

HERE = Path(__file__).parent
TSC = REPOSITORY / "tests" / "dashboard" / "node_modules" / ".bin" / "tsc"
ESBUILD = TSC.with_name("esbuild")
pytestmark = pytest.mark.xdist_group("node_package")

BOTH_FORMATS = """
const assert = require("node:assert/strict");
const required = require("quorate");
assert.deepEqual(Object.keys(require.cache).filter((file) => file.endsWith(".mjs")), []);
import("quorate").then((imported) => assert.deepEqual({ ...imported }, required));
const paths = { cache: "cached", connect: "connect", errors: "JobFailed", jobs: "Call", lock: "Lock", queue: "Queue",
    rate_limiter: "RateLimiter", serializers: "json", subscriber: "Subscriber", worker: "Worker" };
for (const [file, name] of Object.entries(paths)) {
    import(`./node_modules/quorate/clients/javascript/${file}.mjs`).then((module) => assert.ok(module[name] && module[name] === required[name]));
}
"""

TYPESCRIPT = """
import { type Job, JobHandle, Queue, type Task, connect } from "quorate";

export async function main(): Promise<number> {
    const queue = new Queue<string, number>(await connect("redis://node", { discover: false }), "mail");
    const send: Task<string, number> = queue.task("send", async (job: Job<string>) => job.data.length, { tries: 1 });
    const handle: JobHandle<string, number> = await send.submit("ann");
    await queue.worker({ concurrency: 2 }).close();
    // @ts-expect-error
    await send.add(7);
    // @ts-expect-error A duplicate has no ID.
    await queue.result(await queue.add("ann", { id: "a" }));
    return (await handle.result()) + (await queue.result(await queue.add("ann", { delay: 5 })));
}
"""

COMMONJS_TASKS = """
const { Queue, connect } = require("quorate");
module.exports = connect(process.env.ADDRESS).then((db) => {
    const queue = new Queue(db, "commonjs");
    queue.task("store", (job) => job.transaction.set("parent", process.ppid));
    return { queue };
});
"""

BUNDLED = """
async function main() {
    const db = await connect(process.env.ADDRESS);
    const queue = new Queue(db, `bundled${process.pid}`);
    const worker = queue.worker((job) => 2 * job.data);
    const result = await (await queue.submit(4)).result();
    await worker.close();
    db.disconnect();
    if (result !== 8) throw new Error(`the result is ${result}`);
    try {
        queue.worker({ processes: "tasks.mjs" });
    } catch (error) {
        if (error.message.includes("out of the bundle")) return;
    }
    throw new Error("a bundle has no program for child processes");
}
main();
"""
IMPORTS = {
    "import": 'import { Queue, connect } from "quorate";',
    "require": 'const { Queue, connect } = require("quorate");',
    "files": """import { Queue } from "./node_modules/quorate/clients/javascript/queue.mjs";
                import { connect } from "./node_modules/quorate/clients/javascript/connect.mjs";""",
}

JEST = """
const { Queue, connect } = require("quorate");
test("a job runs", async () => {
    const db = await connect(process.env.ADDRESS);
    const queue = new Queue(db, "jest");
    const double = queue.task("double", (job) => 2 * job.data);
    const read = queue.task("read", () => require("node:fs").readFileSync("missing"), { tries: 1 });
    const worker = queue.worker({ onFailed() {} });
    expect(await (await double.submit(4)).result()).toBe(8);
    const failing = await read.submit(null);
    await expect(failing.result()).rejects.toThrow("ENOENT");
    expect((await failing.info()).trace).toContain("queue.test.js");
    await worker.close();
    await db.quit();
}, 60000);
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("node_package")) as cluster:
        yield cluster.start(1).nodes[0]


def run(directory: Path, *command: str | Path, **env: str) -> None:
    done = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


def test_import_and_require_get_the_same_classes(application: Application) -> None:
    run(application.directory, "node", "-e", BOTH_FORMATS)


@pytest.mark.extended_except("node16-*")
@pytest.mark.parametrize("module, files", [("commonjs", ["a.ts"]), ("node16", ["a.cts", "b.mts"]), ("preserve", ["a.ts"])])
def test_strict_typescript_compiles(module: str, files: list[str], application: Application, tmp_path: Path) -> None:
    (tmp_path / "node_modules").symlink_to(application.directory / "node_modules")
    for name in files:
        (tmp_path / name).write_text(TYPESCRIPT)
    types = {"types": ["node"], "typeRoots": [str(REPOSITORY / "node_modules" / "@types")]}
    options = {"strict": True, "noEmit": True, "module": module, "target": "es2020", "lib": ["es2020"], **types}
    (tmp_path / "tsconfig.json").write_text(json.dumps({"compilerOptions": options, "files": files}))
    run(tmp_path, TSC, "-p", ".")


@pytest.mark.extended
def test_jest_needs_no_configuration(node: Node, application: Application, tmp_path: Path) -> None:
    jest = shutil.copytree(HERE / "jest", tmp_path / "jest")
    run(jest, "npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund")
    (application.directory / "queue.test.js").write_text(JEST)
    run(application.directory, jest / "node_modules" / ".bin" / "jest", ADDRESS=f"127.0.0.1:{node.port}", TMPDIR=str(tmp_path))


@pytest.mark.extended_except("import-esm-*")
@pytest.mark.parametrize(
    "imports, format, flag",
    [
        ("import", "esm", "--external:ioredis"),
        ("files", "esm", "--external:ioredis"),
        ("require", "esm", "--external:ioredis"),
        ("import", "cjs", "--external:ioredis"),
        ("require", "cjs", "--external:ioredis"),
        ("import", "cjs", "--minify"),
    ],
)
def test_a_bundle_runs(imports: str, format: str, flag: str, node: Node, application: Application, tmp_path: Path) -> None:
    (application.directory / "bundled.js").write_text(IMPORTS[imports] + BUNDLED)
    bundle = tmp_path / ("bundle.mjs" if format == "esm" else "bundle.cjs")
    run(application.directory, ESBUILD, "bundled.js", "--bundle", f"--format={format}", "--platform=node", flag, f"--outfile={bundle}")

    # The bundle finds ioredis, and no other package.
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules" / "ioredis").symlink_to(REPOSITORY / "node_modules" / "ioredis")
    run(tmp_path, "node", bundle, ADDRESS=f"127.0.0.1:{node.port}")


def test_the_installed_command_serves_a_commonjs_module(node: Node, application: Application) -> None:
    (application.directory / "commonjs_tasks.js").write_text(COMMONJS_TASKS)
    command = ["node_modules/.bin/quorate-worker", "commonjs_tasks.js", "--processes"]
    worker = subprocess.Popen(command, cwd=application.directory, env=os.environ | {"ADDRESS": f"127.0.0.1:{node.port}"})
    application.processes.append(worker)
    node.call("QADD", "commonjs", "null", "TASK", "store")
    eventually(lambda: node.call("GET", "parent") == b"%d" % worker.pid, "a child process has run the job")
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(30) == 0


@pytest.mark.parametrize("program", ["connections.mjs", "handlers.mjs", "transactions.mjs"])
def test_scenarios(program: str, node: Node, application: Application) -> None:
    shutil.copy(HERE / "programs" / "support.mjs", application.directory)
    scenarios = application.start(HERE / "programs" / program, [node])
    out, errors = scenarios.communicate(timeout=120)
    assert scenarios.returncode == 0 and out.endswith("all passed\n"), out + errors
