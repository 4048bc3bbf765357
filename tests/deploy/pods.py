"""A stand-in for Kubernetes: it runs what the pods of a rendered chart run, as processes on loopback.

Each pod has its own directory for the paths that it mounts, and a port in place of its DNS name. A mock API server reports the size of the StatefulSet
and the state of the pods. control_plane.py runs the same pods under the real controllers.
"""

import base64
import contextlib
import http.server
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

import pytest
import yaml
from support.cluster import HTTP_OFFSET, REPOSITORY, SHARDS, binary, eventually, free_ports
from support.resp_client import Connection, as_map

CHART = REPOSITORY / "deploy" / "helm" / "quorate"
HELM = shutil.which("helm")
needs_helm = pytest.mark.skipif(not HELM or not shutil.which("curl"), reason="no helm or no curl: tools/install-tools gets helm with micromamba")
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
TOKEN = "token-of-the-pods"
PODS_MAX = 5
TIMING = {"QUORATE_HEARTBEAT_INTERVAL": "100", "QUORATE_ELECTION_TIMEOUT_MIN": "400", "QUORATE_ELECTION_TIMEOUT_MAX": "600"}
# Takes the place of the binary in the image, and of DNS.
SHIM = """#!{python} -IS
import os, re, sys
ports = {ports}
def address(word):
    word = re.sub(r"^shop-(\\d)\\.shop-nodes\\.prod\\.svc:6379$", lambda name: f"127.0.0.1:{{ports[int(name[1])]}}", word)
    return word.replace("0.0.0.0:6379", f"127.0.0.1:{{ports[int(os.environ['HOSTNAME'][-1])]}}")
own = ["--addr", address("0.0.0.0:6379")] if sys.argv[1] == "status" else []
os.execv(os.environ["IMAGE"], [os.environ["IMAGE"], *map(address, sys.argv[1:]), *own])
"""


def render(*options, name="shop", chart=CHART):
    """The objects of a release, by kind and name."""
    done = subprocess.run([HELM, "template", name, str(chart), "--namespace", "prod", *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return {(part["kind"], part["metadata"]["name"]): part for part in yaml.safe_load_all(done.stdout) if part}


def certificate(directory):
    """The contents of a Secret as cert-manager writes it."""
    subprocess.run([binary(), "tls", "init", "--dir", directory, "127.0.0.1"], check=True, capture_output=True)
    files = {"ca.crt": "ca.crt", "tls.crt": "127.0.0.1.crt", "tls.key": "127.0.0.1.key"}
    return {key: (directory / file).read_bytes() for key, file in files.items()}


class Pod:
    def __init__(self, release, ordinal):
        self.release, self.name = release, f"shop-{ordinal}"
        self.port, self.tls_port = release.ports[ordinal], release.ports[PODS_MAX + ordinal]
        self.root = release.root / self.name
        self.data = self.root / "data"
        self.root.mkdir()
        self.process = self.template = self.environment = None
        self.hook = self.deleted_at = self.host = None
        self.is_signalled = False

    def mapped(self, text):
        text = text.replace("/tmp/stop-", f"{self.root}/stop-").replace(":9379/", f":{self.port + HTTP_OFFSET}/")
        text = text.replace("/etc/quorate", f"{self.root}/etc/quorate").replace(" /data", f" {self.data}")
        return text.replace(ACCOUNT, str(self.release.account)).replace("tls-port = 6380", f"tls-port = {self.tls_port}")

    def mount(self):
        """Writes the ConfigMap and the Secrets where the pod's specification mounts them."""
        spec = self.template["spec"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in spec["containers"][0]["volumeMounts"]:
            volume, files = volumes.get(mount["name"], {}), {}
            if "configMap" in volume:
                files = {key: self.mapped(text).encode() for key, text in self.release.objects["ConfigMap", volume["configMap"]["name"]]["data"].items()}
            if "secret" in volume:
                files = self.release.secrets[volume["secret"]["secretName"]]
                files = {item["path"]: files[item["key"]] for item in volume["secret"].get("items", [])} or files
            for name, content in files.items():
                path = self.root / mount["mountPath"].lstrip("/") / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.with_suffix(".new").write_bytes(content)
                path.with_suffix(".new").replace(path)

    def start(self, template=None):
        release = self.release
        self.template = template or release.statefulset["template"]
        self.data.mkdir(exist_ok=True)
        self.mount()
        (container,) = self.template["spec"]["containers"]
        self.environment = release.environment | {"HOSTNAME": self.name, "IMAGE": release.image}
        for variable in container["env"]:
            if field := variable["valueFrom"].get("fieldRef"):
                self.environment[variable["name"]] = {"status.podIPs": "127.0.0.1", "spec.nodeName": self.host}[field["fieldPath"]]
                continue
            source = variable["valueFrom"]["secretKeyRef"]
            self.environment[variable["name"]] = release.secrets[source["name"]][source["key"]].decode()
        with (self.root / "log.txt").open("ab") as log:
            self.process = subprocess.Popen([self.mapped(word) for word in container["command"]], env=self.environment, stdout=log, stderr=log)

    def execute(self, *line):
        done = subprocess.run([self.mapped(word) for word in line], env=self.environment, capture_output=True, text=True, timeout=30)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def begin_delete(self, *edits):
        """Starts the preStop hook, with each (old, new) of `edits` replaced. The node runs until `poll_delete` finds that the hook has returned."""
        self.deleted_at = time.time()
        hook = self.template["spec"]["containers"][0].get("lifecycle", {}).get("preStop")
        if hook:
            line = [self.mapped(word).replace("node_pid=1\n", f"node_pid={self.process.pid}\n") for word in hook["exec"]["command"]]
            for old, new in edits:
                assert any(old in word for word in line), old
                line = [word.replace(old, new) for word in line]
            with (self.root / "log.txt").open("ab") as log:
                self.hook = subprocess.Popen(line, env=self.environment, stdout=log, stderr=log, start_new_session=True)

    def poll_delete(self):
        """One step of the kubelet. Returns whether the pod is gone."""
        if self.process.poll() is not None:
            # 3: the node has learned of its removal from the other members.
            assert self.process.returncode in (0, 3), self.log()
            self.remove()
            return True
        assert time.time() - self.deleted_at < self.template["spec"]["terminationGracePeriodSeconds"], f"{self.name} has outlived its grace period"
        if not self.is_signalled and (not self.hook or self.hook.poll() is not None):
            assert not self.hook or self.hook.returncode == 0, self.log()
            self.is_signalled = True
            self.process.terminate()
        return False

    def remove(self):
        """Ends every process of the container, and empties its /tmp."""
        if self.hook:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.hook.pid, signal.SIGKILL)
            self.hook.wait()
        if self.process:
            self.process.kill()
            self.process.wait()
        for path in self.root.glob("stop-*"):
            path.unlink()
        self.process = self.hook = self.deleted_at = None
        self.is_signalled = False

    def delete(self):
        self.begin_delete()
        eventually(self.poll_delete, f"{self.name} has stopped", timeout=120)

    def stop_reason(self):
        """What the preStop hook waits for."""
        with contextlib.suppress(FileNotFoundError):
            return (self.root / "stop-reason").read_text().strip()

    def as_object(self):
        """What the API reports of the pod, or None if there is no pod."""
        process, deleted_at = self.process, self.deleted_at
        if not process:
            return None
        metadata = {"name": self.name}
        if deleted_at:
            grace = self.template["spec"]["terminationGracePeriodSeconds"]
            metadata |= {"deletionTimestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(deleted_at + grace)), "deletionGracePeriodSeconds": grace}
        return {"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": str(self.passes_probe())}]}}

    def log(self):
        return "\n".join(line for line in (self.root / "log.txt").read_text().splitlines() if " WARN openraft::" not in line)

    def get(self, path):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port + HTTP_OFFSET}{path}", timeout=5) as answer:
            return answer.read().decode()

    def is_ready(self):
        assert self.process.poll() is None, f"{self.name} has exited"
        return self.passes_probe()

    def passes_probe(self):
        try:
            return bool(self.get(self.template["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"]))
        except (urllib.error.URLError, OSError):
            return False

    def warnings(self):
        return json.loads(self.get("/status"))["warnings"]

    def call(self, *args, password=None):
        with Connection(("127.0.0.1", self.port), 10) as connection:
            connection.call("AUTH", password or self.environment["QUORATE_REQUIREPASS"])
            return connection.call(*args)


class Release:
    """The release `shop` in the namespace `prod`."""

    def __init__(self, root, shards=SHARDS):
        self.root, self.account, self.image = root, root / "account", binary()
        ports = free_ports()
        self.ports = [next(ports) for _ in range(2 * PODS_MAX)]
        self.objects, self.secrets, self.replicas = {}, {}, 0
        self.all_pods = [Pod(self, ordinal) for ordinal in range(PODS_MAX)]
        (root / "bin").mkdir()
        (root / "bin" / "quorate").write_text(SHIM.format(python=sys.executable, ports=self.ports))
        (root / "bin" / "quorate").chmod(0o755)
        api_port = self.serve_api()
        self.environment = TIMING | {
            "PATH": f"{root}/bin:{os.environ['PATH']}",
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(api_port),
            "QUORATE_SHARDS": str(shards),
            "QUORATE_SHUTDOWN_DRAIN": "0",
        }

    def serve_api(self):
        release = self

        class Api(http.server.BaseHTTPRequestHandler):
            protocol_version, wbufsize = "HTTP/1.1", -1

            def do_GET(self):
                match = re.fullmatch(r"/(?:api|apis/(\w+))/v1/namespaces/prod/(\w+)/([\w-]+)(/scale)?(\?pretty=false)?", self.path)
                if self.headers["Authorization"] != f"Bearer {TOKEN}":
                    return self.reply(401)
                if not match:
                    return self.reply(403)
                group, resource, name, subresource, is_compact = match.groups("")
                if not release.may_get(group, resource + subresource, name):
                    return self.reply(403)
                if resource == "pods":
                    found = next((pod.as_object() for pod in release.all_pods if pod.name == name), None)
                else:
                    # The API omits a size of 0.
                    found = {"spec": {"replicas": release.replicas} if release.replicas else {}, "status": {"replicas": PODS_MAX}}
                self.reply(200 if found else 404, found, is_compact)

            def reply(self, code, body=None, is_compact=True):
                # The API indents its answer for curl.
                text = json.dumps(body or {"kind": "Status"}, **({"separators": ",:"} if is_compact else {"indent": 2})) + "\n"
                self.send_response(code)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text.encode())

            def send_response(self, code, message=None):
                super().send_response_only(code, message)

        certificate(self.account)
        (self.account / "token").write_text(TOKEN)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.account / "127.0.0.1.crt", self.account / "127.0.0.1.key")
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Api)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.1,)).start()
        self.api = server
        return server.server_port

    def may_get(self, group, resource, name):
        """Whether the rendered roles allow the pods' service account this request."""
        account = {"kind": "ServiceAccount", "name": self.statefulset["template"]["spec"].get("serviceAccountName"), "namespace": "prod"}
        bindings = [part for (kind, _), part in self.objects.items() if kind == "RoleBinding" and account in part["subjects"]]
        rules = [rule for binding in bindings for rule in self.objects["Role", binding["roleRef"]["name"]]["rules"]]
        return any((rule["apiGroups"], rule["resources"], rule["verbs"]) == ([group], [resource], ["get"]) and name in rule["resourceNames"] for rule in rules)

    def close(self):
        self.api.shutdown()
        self.api.server_close()
        self.remove_pods()

    def remove_pods(self):
        for pod in self.all_pods:
            pod.remove()
            if pod.template:
                print(f"--- {pod.name}\n{pod.log()[-5000:]}")

    @property
    def statefulset(self):
        return self.objects["StatefulSet", "shop"]["spec"]

    @property
    def pods(self):
        return self.all_pods[: self.replicas]

    def store(self, objects):
        """Stores rendered objects. No pod starts or stops."""
        self.objects, self.replicas = objects, objects["StatefulSet", "shop"]["spec"]["replicas"]
        for (kind, name), part in objects.items():
            if kind == "Secret":
                self.secrets[name] = {key: base64.b64decode(value) for key, value in part["data"].items()}
        for pod in self.all_pods:
            if pod.process:
                pod.mount()

    def apply(self, objects):
        self.store(objects)
        self.reconcile()

    def reconcile(self):
        eventually(self.step, "all pods are up to date and ready", timeout=240)

    def step(self, held=()):
        """One pass of the StatefulSet controller with the policy Parallel, and of the kubelet. The pods in `held` cannot start.

        The controller scales in one step. It updates from the top, and looks at no pod below the one that it deletes. Returns whether it is done.
        """
        for pod in self.all_pods:
            if pod.deleted_at:
                pod.poll_delete()
        surplus = [pod for pod in self.all_pods[self.replicas :] if pod.process]
        for pod in reversed(surplus):
            if not pod.deleted_at:
                pod.begin_delete()
        for pod in self.pods:
            if not pod.process and pod not in held:
                pod.start()
            assert not pod.process or pod.deleted_at or pod.process.poll() is None, f"{pod.name} has exited"

        for pod in reversed(self.pods):
            if pod.process and not pod.deleted_at and pod.template != self.statefulset["template"]:
                pod.begin_delete()
            if not pod.process or pod.deleted_at or not pod.is_ready():
                return False
        return not surplus

    def wait_ready(self):
        eventually(lambda: all(pod.is_ready() for pod in self.pods), "all pods are ready", timeout=60)

    def members(self, pod=0, password=None):
        """Waits until the members are exactly the pods, and as many vote as can. Returns their numbers by ordinal."""

        def settled():
            rows = sorted((as_map(row) for row in self.pods[pod].call("QUORATE", "NODE", "LIST", password=password)), key=lambda row: row["addr"])
            voters = sum(row["role"] in ("leader", "follower") for row in rows)
            numbers = {row["addr"]: row["id"] for row in rows if row["reachable"]}
            is_settled = len(rows) == len(numbers) == self.replicas and voters == min(self.replicas, 3)
            return is_settled and [numbers[f"127.0.0.1:{each.port}"] for each in self.pods]

        return eventually(settled, f"{self.replicas} members", timeout=60)
