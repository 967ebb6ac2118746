"""The chart renders valid manifests, and their parts agree with each other."""

import base64

import helm_python
import kubernetes_validate
import pytest
import trustme
from helm_python.errors import HelmError

from ritornello_api.security.tokens_file import parse_file
from ritornello_api.settings.build import build
from ritornello_api.settings.sources import read_sources
from tests.helm.examples import KUBERNETES, TOKEN
from tests.helm.rendering import CHART, of_kind, only, read_texts, render

VALUES = {
    "defaults": {},
    "one node": {"replicas": 1, "settings": {"http": {"drain_ms": 20000}}},
    "monitored": {"monitoring": {"enabled": True, "labels": {"release": "prometheus"}}},
    "everything": {
        "replicas": 5,
        "fullnameOverride": "orders",
        "image": {"tag": "2.0.0", "pullSecrets": ["registry"]},
        "settings": {
            "http": {"cors_origins": ["https://a.example.org", "https://b.example.org"]},
            "journal": {"segment_bytes": 1073741824},
            "node": {"cluster_id": "orders-2", "stop_timeout_ms": 30500},
        },
        "auth": {"existingSecret": "mine"},
        "backup": {"schedule": "0 3 * * *"},
        "restore": True,
        "tls": {"issuer": {"name": "ca"}, "names": ["orders.example.org"]},
        "peerTls": {"secret": "peers"},
        "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
        "ingress": {
            "host": "orders.example.org",
            "className": "traefik",
            "tlsSecret": "orders",
            "annotations": None,  # the defaults are for nginx
        },
        "networkPolicy": {"clients": [{"namespaceSelector": {}}]},
        "persistence": {"storageClass": "fast", "size": "1.5Ti"},
        "priorityClassName": "high",
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "disk", "operator": "Exists"}],
        "affinity": {"nodeAffinity": {}},
        "podAnnotations": {"a": "b"},
        "podLabels": {"team": "orders"},
        "extraEnv": [{"name": "OTEL_TRACES_SAMPLER", "value": "always_on"}],
    },
}
CUSTOM = {"Certificate", "PrometheusRule", "ServiceMonitor"}


@pytest.fixture(params=VALUES.values(), ids=VALUES.keys())
def manifests(request):
    return render(request.param)


def pod_and_container(manifests):
    pod = only(manifests, "StatefulSet")["spec"]["template"]
    [container] = pod["spec"]["containers"]
    return pod, container


def pod_templates(manifests):
    """The templates of nodes, jobs, backups and `helm test`."""
    backups = [one["spec"]["jobTemplate"] for one in of_kind(manifests, "CronJob")]
    makers = [only(manifests, "StatefulSet"), *of_kind(manifests, "Job"), *backups]
    return [*(one["spec"]["template"] for one in makers), *of_kind(manifests, "Pod")]


def secrets_of(volume):
    """The Secrets in a volume, each with the items that the volume uses."""
    if secret := volume.get("secret"):
        yield secret["secretName"], secret.get("items", ())
    for source in volume.get("projected", {}).get("sources", ()):
        yield source["secret"]["name"], source["secret"]["items"]


def test_lint_finds_no_errors():
    assert helm_python.lint(CHART, strict=True)["errors"] == []


@pytest.mark.slow
def test_the_manifests_are_valid(manifests):
    for version in KUBERNETES:
        for one in manifests:
            if one["kind"] not in CUSTOM:
                kubernetes_validate.validate(one, version, strict=True)


def test_selectors_and_ports_match_the_pods(manifests):
    pod, container = pod_and_container(manifests)
    labels = pod["metadata"]["labels"].items()
    ports = {one["name"] for one in container["ports"]}
    services = {one["metadata"]["name"]: one["spec"] for one in of_kind(manifests, "Service")}
    stateful_set = only(manifests, "StatefulSet")["spec"]
    policy = only(manifests, "NetworkPolicy")["spec"]

    selectors = [
        stateful_set["selector"],
        only(manifests, "PodDisruptionBudget")["spec"]["selector"],
        policy["podSelector"],
        policy["ingress"][0]["from"][0]["podSelector"],
        *(one["labelSelector"] for one in pod["spec"]["topologySpreadConstraints"]),
    ]
    for selector in selectors:
        wanted = selector["matchLabels"].items()
        found = [wanted <= one["metadata"]["labels"].items() for one in pod_templates(manifests)]
        assert found == [True] + [False] * (len(found) - 1)  # selects the nodes, and no other pod
    assert stateful_set["serviceName"] in services
    for service in services.values():
        assert service["selector"].items() <= labels
        assert {one["targetPort"] for one in service["ports"]} <= ports
    assert {one["port"] for rule in policy["ingress"] for one in rule["ports"]} == ports
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container[probe]["httpGet"]["port"] in ports
    for ingress in of_kind(manifests, "Ingress"):
        assert "HTTPS" in ingress["metadata"]["annotations"].values()
        [path] = ingress["spec"]["rules"][0]["http"]["paths"]
        backend = path["backend"]["service"]
        assert backend["port"]["name"] in {
            one["name"] for one in services[backend["name"]]["ports"]
        }


def test_all_needed_volumes_and_secrets_exist(manifests):
    stateful_set = only(manifests, "StatefulSet")["spec"]
    claims = {one["metadata"]["name"] for one in stateful_set["volumeClaimTemplates"]}
    made = {one["metadata"]["name"]: one["data"].keys() for one in of_kind(manifests, "Secret")}
    for certificate in of_kind(manifests, "Certificate"):
        made[certificate["spec"]["secretName"]] = {"tls.crt", "tls.key", "ca.crt"}
    made |= {"mine": None, "peers": None}  # created by the user
    made_claims = {one["metadata"]["name"] for one in of_kind(manifests, "PersistentVolumeClaim")}

    for template in pod_templates(manifests):
        volumes = {one["name"]: one for one in template["spec"]["volumes"]}
        if template is stateful_set["template"]:
            volumes |= {one: {} for one in claims}
        containers = [*template["spec"].get("initContainers", []), *template["spec"]["containers"]]
        mounts = [mount for one in containers for mount in one["volumeMounts"]]
        assert {one["name"] for one in mounts} == volumes.keys()
        for volume in volumes.values():
            if claim := volume.get("persistentVolumeClaim"):
                assert claim["claimName"] in made_claims
            for name, items in secrets_of(volume):
                assert made[name] is None or {one["key"] for one in items} <= made[name]


def test_the_server_accepts_its_settings(manifests, tmp_path):
    """Load the variables and files of the first pod. The files are in a temporary folder."""
    stateful_set = only(manifests, "StatefulSet")
    pod, container = pod_and_container(manifests)
    name = f"{stateful_set['metadata']['name']}-0"
    authority = trustme.CA()
    certificate = authority.issue_cert(name)
    files = {
        "tls.crt": certificate.cert_chain_pems[0].bytes(),
        "tls.key": certificate.private_key_pem.bytes(),
        "ca.crt": authority.cert_pem.bytes(),
        **{
            key: base64.b64decode(content)
            for key, content in only(render(), "Secret")["data"].items()
        },
    }
    for mount in container["volumeMounts"]:
        directory = tmp_path / mount["mountPath"].strip("/")
        directory.mkdir(parents=True)
        for key, content in files.items():
            (directory / key).write_bytes(content)
            (directory / key).chmod(0o600)
    texts = read_texts(manifests)

    def value(variable):
        match variable:
            case {"value": text}:
                return text.replace("/etc/", f"{tmp_path}/etc/")
            case {"valueFrom": {"configMapKeyRef": place}}:
                return texts[place["name"], place["key"]]
        return name

    environment = {one["name"]: value(one) for one in container["env"]}

    settings = build(read_sources({}, environment))

    assert settings.node.node_id == name
    assert len(settings.node.peers) == stateful_set["spec"]["replicas"]
    leave_ms = max(settings.http.drain_ms, settings.http.leave_min_ms)
    seconds = (leave_ms + 2 * settings.node.stop_timeout_ms) / 1000 + 10
    assert 0 <= pod["spec"]["terminationGracePeriodSeconds"] - seconds < 1


def test_other_programs_can_have_their_own_tokens():
    limited = {
        "name": "dashboard",
        "hash": f"sha256:{'1' * 64}",
        "scopes": ["read"],
        "themes": ["ship", "1-99", 200],
        "expires": "2999-01-01T00:00:00Z",
    }
    secret = only(render({"auth": {"tokens": [TOKEN, limited]}}), "Secret")

    principals = parse_file("tokens.toml", base64.b64decode(secret["data"]["tokens.toml"])).tokens

    assert [(one.name, one.scope.name) for one in principals.values()] == [
        ("admin", "ADMIN"),
        ("metrics", "READ"),
        ("büro <1>", "OPERATE"),
        ("dashboard", "READ"),
    ]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 2}, "'/replicas': value must be one of 1, 3, 5"),
        ({"replica": 3}, "'replica' not allowed"),
        ({"settings": {"http": {"drain": 1}}}, "'/settings/http': .*'drain' not allowed"),
        ({"settings": {"http": {"drain_ms": "5 s"}}}, "drain_ms': got string, want integer"),
        ({"settings": {"http": {"drain_ms": None}}}, "drain_ms is null; set a number"),
        ({"settings": {"http": None}}, "'/settings': missing property 'http'"),
        ({"backup": None}, "missing property 'backup'"),
        ({"persistence": {"size": "10"}}, "'/persistence/size': '10' does not match"),
        ({"ingress": {"host": "https://example.org"}}, "'/ingress/host': .* does not match"),
        ({"backup": {"existingClaim": "disk"}}, "no effect without backup.schedule"),
        ({"auth": {"existingSecret": "a", "tokens": [TOKEN]}}, "into the key tokens.toml of that"),
        ({"auth": {"tokens": [TOKEN, TOKEN]}}, "two tokens with the name .*; each needs its"),
        ({"auth": {"tokens": [{**TOKEN, "expires": "tomorrow"}]}}, "is not a date; write"),
        ({"auth": {"tokens": [{"name": "a", "hash": "rit_a", "scopes": []}]}}, "tokens/0/hash"),
        ({"settings": {"node": {"id": "n1"}}}, "settings.node.id is set by the chart"),
        ({"backup": {"upload": {"image": "a"}}}, "no effect without backup.schedule"),
        ({"backup": {"schedule": "@daily", "upload": {"args": []}}}, "'image'"),
        (
            {"serviceAccount": {"annotations": {"a": "b"}}},
            "no effect without serviceAccount.create",
        ),
        ({"persistence": {"whenDeleted": "delete"}}, "one of 'Retain', 'Delete'"),
        ({"extraVolumeMounts": [{"name": "a"}]}, "mountPath"),
        ({"auth": {"tokens": [{**TOKEN, "expires": "90d"}]}}, "write a date such as 2030-01-31 or"),
    ],
)
def test_invalid_values_are_refused(values, message):
    with pytest.raises(HelmError, match=message):
        render(values)
