"""The Helm chart applies each value as written, or the rendering fails with a message that names the value."""

import base64
import json
import re
import shutil
import subprocess
import tomllib

import chart_parameters
import pytest
import yaml
from pods import CHART, needs_helm, render
from support.cluster import REPOSITORY

pytestmark = needs_helm
WEST = "existingSecret: auth, activeActive: {name: west, existingSecret: regions, %s}"
AWKWARD = "a \"b\" 'c' \\ $d #e: {{ .Values }} <no value> é 😀 \t\x85\xa0\u2028\ufeff\n---\n  f\n\n"


@pytest.fixture
def rendered(tmp_path):
    """Renders options that start with `--`, the inside of a YAML mapping, or a dict."""

    def run(values, chart=CHART):
        if isinstance(values, str) and values.startswith("--"):
            return render(*values.split(" ", 1), chart=chart)
        (tmp_path / "given.yaml").write_text(f"{{{values}}}" if isinstance(values, str) else yaml.safe_dump(values))
        return render("--values", tmp_path / "given.yaml", chart=chart)

    return run


def pod(objects):
    return objects["StatefulSet", "shop"]["spec"]["template"]["spec"]


def parameters(objects):
    return tomllib.loads(objects["ConfigMap", "shop"]["data"]["quorate.toml"])


def secret(objects, key):
    return base64.b64decode(objects["Secret", "shop"]["data"][key]).decode()


# The schema writes a path with slashes, and the templates with dots. A dot in a pattern matches both.
REFUSED = [
    # Misspelled keys.
    ("replica: 5", "replica"),
    ("tls: {enable: true}", "tls.*enable"),
    ("--set activeActive.service.anotations.a=b", "service.*anotations"),
    ("config: {maxmemroy: 1gb}", "config.maxmemroy"),
    ("resources: {limits: {memroy: 1Gi}}", "limits.*memroy"),
    ("env: [{name: A, valueFrom: {secretKeyRef: {nmae: a, key: b}}}]", "secretKeyRef.*nmae"),
    ("extraVolumes: [{name: a, projected: {sources: [{serviceAccountToken: {audiance: b}}]}}]", "audiance"),
    ("tolerations: [{efect: NoSchedule}]", "tolerations.*efect"),
    ("image: {tag: new}", "image"),
    ("affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologykey: a}]}}", "podAntiAffinity.*topologykey"),
    ("topologySpreadConstraints: [{maxSkew: 1, topologyKey: a}]", "whenUnsatisfiable"),
    ("podSecurityContext: {runAsUsr: 1}", "podSecurityContext.*runAsUsr"),
    ("securityContext: {fsGroup: 1}", "securityContext.*fsGroup"),
    # Values that a node would refuse, or that would disable the probes or the password.
    ("config: {aclfile: users.acl}", "config.aclfile"),
    ("config: {http-listen: '127.0.0.1:9379'}", "config.http-listen"),
    ("existingSecret: auth, config: {user: ['default on nopass ~* +@all']}", "config.user"),
    # Numbers.
    ("password: 48210937", "password was read as a number"),
    ("password: 0123", "password was read as a number"),
    ("--set password=-007", "password was read as a number"),
    ("clusterSecret: 12345678901234567890", "clusterSecret was read as a number"),
    ("config: {region-arbiter-password: 0123}", "config.region-arbiter-password"),
    ("config: {maxmemory: 9007199254740993}", "config.maxmemory is too large"),
    ("config: {zone: 1.10}", "config.zone"),
    ("config: {sentinel-master-name: [a, 1.10]}", "config.sentinel-master-name"),
    ("config: {unixsocketperm: 0660}", "config.unixsocketperm"),
    ("fullnameOverride: 12345678", "fullnameOverride"),
    ("region: {name: 0}", "region.name"),
    ("nodeSelector: {version: 1.10}", "nodeSelector.version"),
    ("env: [{name: A, value: 10000000}]", "env.0.value"),
    ("replicas: 2.5", "replicas"),
    ("waitForIndexes: 2m", "waitForIndexes"),
    ("terminationGracePeriodSeconds: -1", "terminationGracePeriodSeconds"),
    ("waitForQuorum: 1h", "waitForQuorum"),
    ("podAnnotations: {port: 9379}", "podAnnotations.port"),
    ("storage: {size: 10GB}", "storage.size"),
    # Booleans.
    ("password: no", "password"),
    ("region: {name: no}", "region.name"),
    ("founder: off", "founder"),
    ("config: {zone: off}", "config.zone was read as a boolean"),
    ("serviceMonitor: {enabled: true, labels: {scrape: yes}}", "labels.scrape"),
    ("nodeSelector: {on: a}", "nodeSelector"),
    ("--set tls.enabled=no", "tls.enabled"),
    ("--set-string rbac.create=false", "rbac.create"),
    # Parameters that something else would override.
    ("tls: {enabled: true}, config: {tls-auth-clients: yes}", "config.tls-auth-clients conflicts with tls.authClients"),
    ("tls: {enabled: true}, config: {TLS-Port: 7000}", "config.TLS-Port"),
    ("tls: {enabled: true}, config: {tls-cert-file: /a}", "config.tls-cert-file"),
    ("tls: {enabled: true, cluster: yes}, config: {tls-cluster: both}", "config.tls-cluster"),
    ("region: {name: a}, config: {region: b}", "config.region conflicts with region.name"),
    *[(f"--set config.{pair}", f"config.{pair.split('=')[0]}") for pair in ("port=7000", "bind=127.0.0.1", "data-dir=/a", "join=a:1", "requirepass=a")],
    ("config: {announce: 'a:1'}", "config.announce"),
    ("config: {lua-time-limit: 1, busy-reply-threshold: 2}", "config.busy-reply-threshold and config.lua-time-limit"),
    ("password: a, config: {user: [default on >b]}", "config.user"),
    ("password: a, env: [{name: QUORATE_REQUIREPASS, value: b}]", "QUORATE_REQUIREPASS"),
    ("config: {maxmemory: 1gb}, env: [{name: QUORATE_MAXMEMORY, value: 2gb}]", "QUORATE_MAXMEMORY would replace config.maxmemory"),
    ("env: [{name: QUORATE_PORT, value: '7000'}]", "QUORATE_PORT"),
    ("env: [{name: A, value: a}, {name: A, value: b}]", "env has two values for A"),
    ("extraVolumes: [{name: data, emptyDir: {}}]", "extraVolumes.*data"),
    ("podLabels: {app.kubernetes.io/name: a}", "podLabels: app.kubernetes.io/name"),
    ("podAnnotations: {checksum/config: a}", "podAnnotations: checksum/config"),
    ("zones: {enabled: true}, config: {zone: a}", "remove config.zone"),
    ("zones: {enabled: true}, env: [{name: QUORATE_ZONE, value: a}]", "QUORATE_ZONE"),
    # Values that need another value.
    ("zones: {topologyKey: rack}", "zones.topologyKey has no effect"),
    ("tls: {secretName: cert}", "tls.secretName has no effect"),
    ("tls: {enabled: false, authClients: yes}", "tls.authClients=yes needs"),
    ("tls: {enabled: false, cluster: yes}", "tls.cluster=yes needs"),
    ("serviceMonitor: {interval: 30s}", "serviceMonitor.interval has no effect"),
    ("serviceAccount: {name: a, annotations: {b: c}}", "serviceAccount.annotations"),
    (WEST % "service: {loadBalancerSourceRanges: [10.0.0.0/8]}", "loadBalancerSourceRanges has no effect"),
    ("founder: 3", "founder"),
    ("founder: 1, existingSecret: a, region: {name: a, follow: ['b:1']}", "founder"),
    ("ipFamilies: [IPv6, IPv4]", "ipFamilies"),
    ("enabled: false", "enabled=false"),
    # Text that has no faithful rendering.
    ("region: {domain: a$b}", "region.domain"),
    ("existingSecret: a, region: {name: a, follow: [\"b':1\"]}", "region.follow"),
    (WEST % "addresses: ['fd00::1:6379']", "activeActive.addresses.*brackets"),
    ('password: "a\\0b"', "password"),
    ("config: {save: [1, null]}", "config.save"),
    ("config: {tls: {port: 1}}", "config.tls"),
]


@pytest.mark.extended_except("*conflicts with tls.authClients")
@pytest.mark.parametrize(("values", "message"), REFUSED)
def test_a_value_that_cannot_be_applied_is_named(rendered, values, message):
    with pytest.raises(AssertionError) as refused:
        rendered(values)
    # The rest is pytest's description of the failed assertion, which repeats the options.
    error = re.split(r"\n\s*assert ", str(refused.value))[0]
    assert re.search(message, error) and re.search("execution error|specifications of the schema", error), error


def test_text_arrives_unchanged(rendered):
    texts = {"a": AWKWARD}
    values = {
        "password": AWKWARD,
        "clusterSecret": AWKWARD,
        "config": {"proc-title-template": AWKWARD, "user": [AWKWARD, "b"]},
        "env": [{"name": "A", "value": AWKWARD}],
        "extraVolumes": [{"name": "a", "csi": {"driver": "b", "volumeAttributes": texts}}],
        "serviceAccount": {"create": True, "annotations": texts},
        "storage": {"className": "true"},
        "activeActive": {"name": "west", "existingSecret": "regions", "service": {"enabled": True, "annotations": texts}},
    }
    objects = rendered(values)
    assert secret(objects, "password") == secret(objects, "cluster-secret") == AWKWARD
    assert values["config"].items() <= parameters(objects).items()
    assert pod(objects)["containers"][0]["env"][-1:] == values["env"] and pod(objects)["volumes"][-1:] == values["extraVolumes"]
    assert objects["ServiceAccount", "shop"]["metadata"]["annotations"] == objects["Service", "shop-regions"]["metadata"]["annotations"] == texts
    assert objects["StatefulSet", "shop"]["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "true"


def test_numbers_and_booleans_arrive_unchanged(rendered):
    objects = rendered("""
        config: {save: [3600, 10000000], clock-drift: 0.00001, unixsocketperm: 770, zone: 12345678, lease-reads: no, tls-auth-clients-user: off},
        storage: {size: 10737418240}, resources: {limits: {cpu: 0.5, memory: 10737418240}}, tolerations: [{tolerationSeconds: 31536000}],
        terminationGracePeriodSeconds: 0, waitForIndexes: 1000000, region: {name: 1}, tls: {enabled: on, authClients: yes, cluster: yes}""")
    lines = objects["ConfigMap", "shop"]["data"]["quorate.toml"].splitlines()
    assert {"save = [3600,10000000]", "clock-drift = 0.00001", "unixsocketperm = 770", "zone = 12345678", "lease-reads = false"} <= set(lines)
    assert {"tls-auth-clients-user": "off", "region": "1", "tls-auth-clients": "yes", "tls-cluster": "yes"}.items() <= parameters(objects).items()
    assert objects["StatefulSet", "shop"]["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == "10737418240"
    (container,) = pod(objects)["containers"]
    assert container["resources"] == {"limits": {"cpu": 0.5, "memory": 10737418240}} and pod(objects)["tolerations"] == [{"tolerationSeconds": 31536000}]
    assert pod(objects)["terminationGracePeriodSeconds"] == 0 and container["readinessProbe"]["httpGet"]["path"].endswith("=1000000")
    objects = rendered("--set password=0,config.maxmemory=9223372036854775807,config.zone=1.10")
    assert secret(objects, "password") == "0" and {"maxmemory": 2**63 - 1, "zone": "1.10"}.items() <= parameters(objects).items()


@pytest.mark.extended_except("--set-string*")
@pytest.mark.parametrize(
    "values",
    [
        "--set-string replicas=5,founder=1,tls.enabled=true,waitForIndexes=0",
        "replicas: 0, env: {}, nodeSelector: [], tolerations: null, resources: '', config: null, region: null, rbac: null, x-anchors: {a: b}",
        "tls: {enabled: true}, config: {port: 6379, dir: /data, bind: '* -::*', tls-port: 6380, tls-auth-clients: optional, MaxMemory: 1gb}",
        "tls: {enabled: false, secretName: cert}, serviceMonitor: {enabled: false, labels: {a: b}}, config: {tls-port: 7000, slave-priority: 1}",
        "tls: {enabled: true}, env: [{name: QUORATE_TLS_AUTH_CLIENTS, value: 'yes'}, {name: QUORATE_SHUTDOWN_DRAIN, value: '0'}]",
        "password: a, config: {user: 'default on >a +@all'}, region: {arbiter: 'a:1,b:1'}",
    ],
)
def test_values_that_earlier_charts_have_applied_are_accepted(rendered, values):
    rendered(values)


def test_the_password_may_come_from_another_secret(rendered):
    variable = {"name": "QUORATE_REQUIREPASS", "valueFrom": {"secretKeyRef": {"name": "mine", "key": "word"}}}
    assert [each for each in pod(rendered({"env": [variable]}))["containers"][0]["env"] if each["name"] == variable["name"]] == [variable]


def test_a_new_domain_restarts_the_pods(rendered):
    first, second = (rendered(f"region: {{domain: {domain}}}")["StatefulSet", "shop"] for domain in "ab")
    assert first["spec"]["template"] != second["spec"]["template"]


def test_all_pods_get_the_pull_secrets_and_all_services_the_ip_families(rendered):
    region = WEST % "join: ['[fd00::1]:6379'], service: {enabled: true}"
    objects = rendered(f"{region}, imagePullSecrets: [a, {{name: b}}], ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv6, IPv4]")
    job = objects["Job", "shop-join"]["spec"]["template"]["spec"]
    assert pod(objects)["imagePullSecrets"] == job["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]
    assert job["containers"][0]["args"] == ["[fd00::1]:6379"]
    services = [part["spec"] for (kind, _), part in objects.items() if kind == "Service"]
    assert [(spec["ipFamilyPolicy"], spec["ipFamilies"]) for spec in services] == [("PreferDualStack", ["IPv6", "IPv4"])] * 3


def test_all_pods_get_the_settings_of_the_platform(rendered):
    near = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "disk", "operator": "Exists"}]}]}}
    values = {
        "existingSecret": "auth",
        "activeActive": {"name": "west", "existingSecret": "regions", "join": ["east:6379"]},
        "priorityClassName": "high",
        "affinity": {"nodeAffinity": near},
        "podLabels": {"team": "true"},
        "podAnnotations": {"a": AWKWARD, "prometheus.io/scrape": "false"},
        "service": {"annotations": {"a": AWKWARD}},
        "podSecurityContext": {"runAsUser": 1000660000, "runAsGroup": 0, "fsGroup": None},
        "securityContext": {"readOnlyRootFilesystem": False},
    }
    objects = rendered(values)
    for template in (objects[part]["spec"]["template"] for part in [("StatefulSet", "shop"), ("Job", "shop-join")]):
        metadata, spec = template["metadata"], template["spec"]
        assert metadata["labels"]["team"] == "true" and values["podAnnotations"].items() <= metadata["annotations"].items()
        assert spec["priorityClassName"] == "high" and spec["affinity"]["nodeAffinity"] == near
        assert spec["securityContext"] == {"runAsNonRoot": True, "runAsUser": 1000660000, "runAsGroup": 0, "seccompProfile": {"type": "RuntimeDefault"}}
        (container,) = spec["containers"]
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": False, "capabilities": {"drop": ["ALL"]}}
    assert pod(objects)["affinity"]["podAntiAffinity"] == pod(rendered({}))["affinity"]["podAntiAffinity"]
    assert objects["Service", "shop"]["metadata"]["annotations"] == {"a": AWKWARD}


def test_spread_constraints_count_the_pods_of_the_release(rendered):
    def constraints(values):
        return [(each["topologyKey"], each["whenUnsatisfiable"], each["labelSelector"]) for each in pod(rendered(values))["topologySpreadConstraints"]]

    own = rendered({})["StatefulSet", "shop"]["spec"]["selector"]
    given = "topologySpreadConstraints: [{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: ScheduleAnyway%s}]"
    assert constraints(f"zones: {{enabled: true}}, {given % ''}") == [("rack", "ScheduleAnyway", own), ("topology.kubernetes.io/zone", "DoNotSchedule", own)]
    selected = given % ", labelSelector: {matchLabels: {a: b}}"
    assert constraints(f"zones: {{enabled: true, topologyKey: rack}}, {selected}") == [("rack", "ScheduleAnyway", {"matchLabels": {"a": "b"}})]


def test_the_default_image_follows_the_app_version(rendered, tmp_path):
    chart = shutil.copytree(CHART, tmp_path / "next")
    (chart / "Chart.yaml").write_text(re.sub("(?m)^appVersion:.*", 'appVersion: "9.9.9"', (CHART / "Chart.yaml").read_text()))
    assert pod(rendered("", chart))["containers"][0]["image"] == "quorate:9.9.9"


def test_the_chart_works_as_a_subchart(rendered, tmp_path):
    parent = tmp_path / "parent"
    shutil.copytree(CHART, parent / "charts" / "quorate")
    dependency = {"name": "quorate", "version": "*", "alias": "cache", "condition": "cache.enabled"}
    (parent / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]}))
    (parent / "values.yaml").write_text("{global: {domain: example}, own: 1, cache: {enabled: true, config: {maxmemory: 10737418240}}}")
    assert parameters(rendered("", parent))["maxmemory"] == 10737418240
    assert rendered("cache: {enabled: false}", parent) == {}
    with pytest.raises(AssertionError, match=r"\benable\b"):
        rendered("cache: {tls: {enable: true}}", parent)
    with pytest.raises(AssertionError, match="tls.secretName has no effect"):
        rendered("cache: {tls: {secretName: cert}}", parent)


@pytest.mark.parametrize(("commit", "image"), [("e05e00e", "quorate:0.1.0"), ("b60eeed", "quorate:0.1.0"), ("a73f3298", None)])
def test_a_copy_of_the_released_values_is_accepted(rendered, commit, image):
    shown = subprocess.run(["git", "show", f"{commit}:deploy/helm/quorate/values.yaml"], cwd=REPOSITORY, capture_output=True, text=True)
    if shown.returncode:
        pytest.skip("needs the history of the repository")
    default = pod(rendered({}))["containers"][0]["image"]
    assert pod(rendered(yaml.safe_load(shown.stdout)))["containers"][0]["image"] == (image or default)


def test_the_chart_knows_every_parameter():
    assert chart_parameters.FILE.read_text() == chart_parameters.generate(), "run tests/deploy/chart_parameters.py"
