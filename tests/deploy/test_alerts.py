"""The alert rules and the dashboard, with the metrics of real nodes and the labels that the chart's ServiceMonitor gives them."""

import json
import math
import re
import shutil
import subprocess
import urllib.request

import pytest
import yaml
from pods import needs_helm, render
from support.cluster import HTTP_OFFSET, REPOSITORY, eventually

pytestmark = [needs_helm, pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool: run tools/install-tools")]
RULES = REPOSITORY / "deploy" / "prometheus" / "alerts.yml"
DASHBOARD = REPOSITORY / "deploy" / "grafana" / "quorate.json"
MINUTES = 40


def scrape(node):
    with urllib.request.urlopen(f"http://127.0.0.1:{node.port + HTTP_OFFSET}/metrics") as reply:
        lines = [line.rsplit(" ", 1) for line in reply.read().decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in lines if "_bucket{" not in name}


def targets(release):
    """The labels of each pod, as the Prometheus Operator derives them from a ServiceMonitor."""
    objects = render("--set", "serviceMonitor.enabled=true", name=release)
    monitor = objects["ServiceMonitor", release]["spec"]
    wanted = monitor["selector"]["matchLabels"].items()
    (service,) = [part["metadata"] for (kind, _), part in objects.items() if kind == "Service" and wanted <= part["metadata"]["labels"].items()]
    (endpoint,) = monitor["endpoints"]
    assert not {"relabelings", "metricRelabelings"} & endpoint.keys(), "this test does not apply them"
    labels = {"job": service["labels"].get(monitor.get("jobLabel"), service["name"]), "namespace": "prod", "service": service["name"]}
    labels |= {re.sub(r"\W", "_", name): service["labels"][name] for name in monitor.get("targetLabels", [])}
    return [labels | {"pod": f"{release}-{ordinal}", "instance": f"{release}-{ordinal}:9379", "endpoint": endpoint["port"]} for ordinal in range(3)]


def series(labels, metrics, minutes=MINUTES):
    """A target that reports the same metrics each minute, and then disappears. None is a target that is down."""
    for name, value in {"up": float(metrics is not None), **(metrics or {})}.items():
        name, _, own = name.rstrip("}").partition("{")
        text = ",".join([f'{key}="{text}"' for key, text in labels.items()] + [own] * bool(own))
        if math.isfinite(value):
            values = f"{value + 86400:f}+60x{minutes}" if name == "quorate_uptime_seconds" else f"{value:f}+0x{minutes}"
            yield {"series": f"{name}{{{text}}}", "values": f"{values} stale"}


def evaluate(directory, inputs, expression):
    """The labels of the result after MINUTES. promtool prints them only if they are unexpected."""
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [{"expr": expression, "eval_time": f"{MINUTES}m", "exp_samples": []}]}
    (directory / "test.json").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", directory / "test.json"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0 or "got:" in done.stdout, done.stdout
    return [dict(re.findall(r'(\w+)="([^"]*)"', sample)) for sample in re.findall(r"\{(.*?)\}", done.stdout.partition("got:")[2])]


def firing(directory, inputs):
    return {(alert["alertname"], alert.get("job")) for alert in evaluate(directory, inputs, 'ALERTS{alertstate="firing"}')}


def healthy_metrics(cluster):
    def healthy():
        scrapes = [scrape(node) for node in cluster.nodes]
        state = ("quorate_ready", "quorate_has_leader", "quorate_failures_to_spare", "quorate_warnings", "quorate_members_unreachable")
        return all([metrics[name] for name in state] == [1, 1, 1, 0, 0] for metrics in scrapes) and scrapes

    return eventually(healthy, "all nodes are healthy")


def test_an_alert_names_the_release_that_has_the_fault(cluster, tmp_path):
    healthy, shop = healthy_metrics(cluster), targets("shop")
    other = [each for labels, metrics in zip(targets("cart"), healthy) for each in series(labels, metrics)]

    def alerts(*scrapes, minutes=MINUTES):
        found = firing(tmp_path, other + [each for labels, metrics in zip(shop, scrapes) for each in series(labels, metrics, minutes)])
        assert all(job == "shop-nodes" for _, job in found), found
        return {name for name, _ in found}

    assert alerts(*healthy) == set()
    assert alerts(None, None, None) == {"QuorateDown"}, "pods that have never answered"
    assert alerts(*healthy, minutes=20) == {"QuorateClusterAbsent"}, "pods that have lost their addresses"
    queue = {'quorate_jobs{db="0",queue="mail",state="stuck"}': 1, 'quorate_jobs_oldest_seconds{db="0",queue="mail"}': 1000}
    assert alerts(*(metrics | queue for metrics in healthy)) == {"QuorateSagaStuck", "QuorateJobsWait"}

    for node in cluster.nodes[1:]:
        node.kill()
    alone = eventually(lambda: (metrics := scrape(cluster.nodes[0]))["quorate_failures_to_spare"] < 0 == metrics["quorate_ready"] and metrics, "no quorum")
    assert alerts(alone, None, None) >= {"QuorateDown", "QuorateNoMajority", "QuorateNotReady"}


def test_the_dashboard_shows_one_release(tmp_path):
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"].replace("$job", "shop-nodes").replace("$namespace", "prod") for panel in panels for target in panel["targets"]]
    metrics = {name: 1 for query in queries for name in re.findall(r"\bquorate_\w+", query)}
    everything = " or ".join(f"({query})" for query in queries)
    assert evaluate(tmp_path, list(series(targets("shop")[0], metrics)), everything)
    assert not evaluate(tmp_path, list(series(targets("cart")[0], metrics)), everything)


def test_the_manual_lists_every_alert_and_has_its_runbook():
    page = (REPOSITORY / "docs" / "operations" / "monitoring.md").read_text()
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    assert set(re.findall(r"`(Quorate[A-Z]\w+)`", page)) == {rule["alert"] for rule in group["rules"]}
    assert all((REPOSITORY / rule["annotations"]["runbook_url"].partition("#")[0]).is_file() for rule in group["rules"])
