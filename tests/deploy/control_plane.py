"""A real Kubernetes control plane on loopback: etcd, the API server, the controller manager and the scheduler.

No container runs. A thread takes the place of the kubelet, and runs the pods of the release as pods.py does.
"""

import base64
import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from pods import CHART, HELM, PODS_MAX, Pod, Release
from support.cluster import binary, eventually, free_ports

Object = dict[str, Any]
PROGRAMS = ["etcd", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]
needs_control_plane = pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="no Kubernetes: run tools/install-tools kubernetes")
PATIENCE = 240
CORE = "/api/v1/namespaces/prod"
STATEFULSET = "/apis/apps/v1/namespaces/prod/statefulsets/shop"
ZONE = "topology.kubernetes.io/zone"
# Most hosts are in one zone, so that different hosts do not imply different zones.
HOSTS = {"a1": "a", "a2": "a", "a3": "a", "a4": "a", "a5": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c"}
# The kubelet cannot pull this image.
MISSING_IMAGE = "quorate:missing"
PROBE_FAILURES = 3


class ControlPlane:
    """A cluster with the namespace `prod`, some hosts, and a volume for each pod."""

    def __init__(self, root: Path) -> None:
        self.root, self.token = root, secrets.token_hex(16)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.environment = {"HOME": str(root), "KUBECONFIG": str(root / "kubeconfig"), "PATH": os.environ["PATH"]}
        ports = free_ports()
        self.port, self.store_port, self.peer_port = next(ports), next(ports), next(ports)

    def start(self) -> None:
        subprocess.run([binary(), "tls", "init", "--dir", self.root, "127.0.0.1"], check=True, capture_output=True)
        self.tls = ssl.create_default_context(cafile=self.root / "ca.crt")
        api, store, peer = f"https://127.0.0.1:{self.port}", f"http://127.0.0.1:{self.store_port}", f"http://127.0.0.1:{self.peer_port}"
        (self.root / "tokens").write_text(f"{self.token},admin,1,system:masters\n")
        config = {
            "clusters": [{"name": "own", "cluster": {"server": api, "certificate-authority": str(self.root / "ca.crt")}}],
            "users": [{"name": "own", "user": {"token": self.token}}],
            "contexts": [{"name": "own", "context": {"cluster": "own", "user": "own", "namespace": "prod"}}],
            "current-context": "own",
        }
        (self.root / "kubeconfig").write_text(json.dumps(config))

        self.spawn(
            f"etcd --listen-client-urls {store} --advertise-client-urls {store} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} "
            f"--initial-cluster default={peer}"
        )
        self.spawn(
            f"kube-apiserver --etcd-servers {store} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {self.port} "
            "--tls-cert-file 127.0.0.1.crt --tls-private-key-file 127.0.0.1.key --token-auth-file tokens --authorization-mode RBAC "
            f"--service-account-issuer {api} --service-account-key-file 127.0.0.1.crt --service-account-signing-key-file 127.0.0.1.key "
            "--service-cluster-ip-range 10.96.0.0/24 --endpoint-reconciler-type none --disable-admission-plugins TaintNodesByCondition"
        )
        eventually(lambda: self.request("GET", "/readyz")[0] == 200, "the API server is ready", timeout=PATIENCE)
        client = "--kubeconfig kubeconfig --secure-port 0 --leader-elect=false"
        self.spawn(f"kube-controller-manager {client} --controllers statefulset,disruption,serviceaccount,garbagecollector,persistentvolume-binder")
        self.spawn(f"kube-scheduler {client}")

        self.create("/api/v1/namespaces", {"metadata": {"name": "prod"}})
        for host, zone in HOSTS.items():
            labels = {"kubernetes.io/hostname": host, ZONE: zone}
            self.create("/api/v1/nodes", {"metadata": {"name": host, "labels": labels}, "status": {"capacity": {"pods": "10", "cpu": "4", "memory": "8Gi"}}})
        for number in range(PODS_MAX):
            spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": str(self.root / "unused")}}
            self.create("/api/v1/persistentvolumes", {"metadata": {"name": f"volume-{number}"}, "spec": spec})
        eventually(lambda: self.get(f"{CORE}/serviceaccounts/default"), "the controllers run", timeout=PATIENCE)

    def spawn(self, line: str) -> None:
        words = line.split()
        with (self.root / f"{words[0]}.log").open("wb") as log:
            self.processes.append(subprocess.Popen(words, cwd=self.root, env=self.environment, stdout=log, stderr=log))

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.wait()

    def request(self, method: str, path: str, body: Object | None = None) -> tuple[int, bytes]:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE, context=self.tls)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), {"Authorization": f"Bearer {self.token}", "Content-Type": kind})
            reply = connection.getresponse()
            return reply.status, reply.read()
        finally:
            connection.close()

    def get(self, path: str) -> Object:
        """The object, which is empty if it does not exist."""
        code, text = self.request("GET", path)
        assert code in (200, 404), text
        return json.loads(text) if code == 200 else {}

    def create(self, path: str, body: Object) -> Object:
        code, text = self.request("POST", path, body)
        assert code == 201, text
        created: Object = json.loads(text)
        return created

    def run(self, *words: str | Path) -> str:
        """Runs Helm or kubectl against this cluster only, and returns its output."""
        done = subprocess.run(words, env=self.environment, capture_output=True, text=True, timeout=2 * PATIENCE)
        assert done.returncode == 0, done.stderr
        return done.stdout


class LiveRelease(Release):
    """The release `shop`, whose pods the real controllers create and delete."""

    def __init__(self, root: Path, plane: ControlPlane) -> None:
        self.plane = plane
        super().__init__(root, shards=1)
        # The names of the pods whose container does not start.
        self.held: set[str] = set()
        # For each SIGTERM: the pod, and how many other nodes were running, had become ready, and had got no signal.
        self.stops: list[tuple[str, int]] = []
        self.serving: set[str] = set()
        self.uids: dict[str, str] = {}
        self.probe_failures: dict[str, int] = {}
        self.error: BaseException | None = None
        self.lock, self.is_closed = threading.Lock(), threading.Event()
        self.kubelet = threading.Thread(target=self.run_kubelet)
        self.kubelet.start()

    def serve_api(self) -> int:
        self.account.mkdir()
        shutil.copy(self.plane.root / "ca.crt", self.account)
        request = self.plane.create(f"{CORE}/serviceaccounts/default/token", {"spec": {"expirationSeconds": 86400}})
        (self.account / "token").write_text(request["status"]["token"])
        return int(self.plane.port)

    def close(self) -> None:
        self.is_closed.set()
        self.kubelet.join()
        self.remove_pods()
        self.plane.run(str(HELM), "uninstall", "shop", "--ignore-not-found")
        self.plane.request("DELETE", f"{CORE}/secrets/shop")

        def is_empty() -> bool:
            self.plane.request("DELETE", f"{CORE}/pods?gracePeriodSeconds=0")
            return not self.pod_objects() and not self.plane.get(STATEFULSET)

        eventually(is_empty, "the release is gone", timeout=PATIENCE)
        if self.error:
            raise self.error

    def pod_objects(self) -> dict[str, Object]:
        return {pod["metadata"]["name"]: pod for pod in self.plane.get(f"{CORE}/pods")["items"]}

    def run_kubelet(self) -> None:
        try:
            while not self.is_closed.wait(0.3):
                with self.lock:
                    objects = self.pod_objects()
                    for pod in self.all_pods:
                        self.sync(pod, objects.get(pod.name))
        except BaseException as error:
            self.error = error

    def sync(self, pod: Pod, found: Object | None) -> None:
        """One step of the kubelet for one pod."""
        if not found or self.uids.get(pod.name) != found["metadata"]["uid"]:
            self.forget(pod)
        if not found or "nodeName" not in found["spec"]:
            return
        uid = self.uids[pod.name] = found["metadata"]["uid"]

        if "deletionTimestamp" in found["metadata"]:
            if not pod.process or self.terminate(pod):
                self.plane.request("DELETE", f"{CORE}/pods/{pod.name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
                return
        elif not pod.process and pod.name not in self.held and found["spec"]["containers"][0]["image"] != MISSING_IMAGE:
            self.fetch_volumes()
            pod.host = found["spec"]["nodeName"]
            pod.start(found)
        elif pod.process and pod.process.poll() is not None:
            self.forget(pod)
        self.report(pod, found)

    def forget(self, pod: Pod) -> None:
        pod.remove()
        self.serving.discard(pod.name)
        self.probe_failures[pod.name] = PROBE_FAILURES

    def terminate(self, pod: Pod) -> bool:
        if not pod.deleted_at:
            # The hook finds the ConfigMap of the current revision, which may be that of an earlier chart.
            if self.fetch_volumes():
                shutil.rmtree(pod.root / "etc")
                pod.mount()
            pod.begin_delete()
        is_gone = pod.poll_delete()
        if pod.is_signalled and pod.name in self.serving:
            self.serving.remove(pod.name)
            self.stops.append((pod.name, len(self.serving)))
        return bool(is_gone)

    def fetch_volumes(self) -> bool:
        """Returns whether the ConfigMap and the Secret exist."""
        config, secret = self.plane.get(f"{CORE}/configmaps/shop"), self.plane.get(f"{CORE}/secrets/shop")
        if config and secret:
            self.objects["ConfigMap", "shop"] = config
            self.secrets["shop"] = {key: base64.b64decode(value) for key, value in secret["data"].items()}
        return bool(config and secret)

    def report(self, pod: Pod, found: Object) -> None:
        """Runs the readiness probe, which continues while a pod terminates."""
        passes = bool(pod.process) and pod.passes_probe()
        self.probe_failures[pod.name] = 0 if passes else self.probe_failures[pod.name] + 1
        if passes and not pod.is_signalled:
            self.serving.add(pod.name)

        phase, is_up = "Running" if pod.process else "Pending", self.probe_failures[pod.name] < PROBE_FAILURES
        if (phase, is_up) != (found["status"]["phase"], is_ready(found)):
            condition = {"type": "Ready", "status": str(is_up), "lastTransitionTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
            patch = {"metadata": {"uid": found["metadata"]["uid"]}, "status": {"phase": phase, "conditions": [condition]}}
            self.plane.request("PATCH", f"{CORE}/pods/{pod.name}/status", patch)

    def wait(self, condition: Any, what: str) -> Any:
        def check() -> Any:
            if self.error:
                raise AssertionError("the kubelet has failed") from self.error
            return condition()

        return eventually(check, what, timeout=PATIENCE, interval=0.2)

    def helm(self, verb: str, values: str = "replicas=3", chart: Path = CHART) -> None:
        self.plane.run(str(HELM), verb, "shop", chart, "--set", values, *(["--reuse-values"] if verb == "upgrade" else []))

    def rollback(self) -> None:
        self.plane.run(str(HELM), "rollback", "shop")

    def evict(self, name: str) -> int:
        """What `kubectl drain` does with each pod. Returns the HTTP status, which is 429 if the PodDisruptionBudget forbids it."""
        return self.plane.request("POST", f"{CORE}/pods/{name}/eviction", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})[0]

    def crash(self, name: str) -> None:
        """Kills the node of a pod, which does not start again while it is in `held`."""
        with self.lock:
            self.held.add(name)
            self.forget(self.all_pods[int(name[-1])])
        self.wait(lambda: self.plane.get(STATEFULSET)["status"].get("readyReplicas", 0) == len(self.serving), f"Kubernetes sees that {name} is down")

    def wait_rolled_out(self) -> None:
        def is_done() -> bool:
            live, pods = self.plane.get(STATEFULSET), self.pod_objects().values()
            self.replicas = live["spec"]["replicas"]
            revision = live["status"].get("updateRevision")
            current = [pod for pod in pods if pod["metadata"]["labels"]["controller-revision-hash"] == revision and "deletionTimestamp" not in pod["metadata"]]
            is_observed = live["status"].get("observedGeneration") == live["metadata"]["generation"]
            return is_observed and len(pods) == sum(map(is_ready, current)) == live["status"].get("readyReplicas", 0) == self.replicas

        self.wait(is_done, "all pods are up to date and ready")


def is_ready(pod: Object) -> bool:
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in pod["status"].get("conditions", []))
