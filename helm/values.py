"""The table of the chart's values.

`make docs` generates `values.yaml`, `values.schema.json` and the table in the chart's README from
it. To add a value, add a row here, and use it in a template. The schema of the server's settings
comes from the server.
"""

import json
import re
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from helm.settings import json_schema
from ritornello_api.schemas.identifiers import THEME_PATTERN
from ritornello_api.security.principals import Scope
from ritornello_api.security.tokens_file import NAME_CHARS_MAX

CHART = Path(__file__).parent / "ritornello"

_WIDTH = 100
_TYPES = {bool: "boolean", int: "integer", str: "string", list: "array", dict: "object"}

_SETTINGS = {name: one for name, one in json_schema().items() if name not in {"$schema", "title"}}
_STRINGS = {"items": {"type": "string"}}
_STRING_MAP = {"additionalProperties": {"type": "string"}}
# A size without a unit is in bytes. So refuse small numbers: `10` should probably be `10Gi`.
_QUANTITY = {"pattern": "^([0-9]{8,}|[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i))$"}

_ISSUER = {
    "additionalProperties": False,
    "properties": {name: {"type": "string"} for name in ("name", "kind", "group")},
    "dependencies": {"kind": ["name"], "group": ["name"]},
}

# Alerts that fire above or below a number. The others are about yes or no.
_THRESHOLDS = {
    "additionalProperties": False,
    "properties": {
        name: {"type": "number", "minimum": 0}
        for name in re.findall(
            r"alert: (\w+)\n +expr: .* [<>] [0-9.]+\n",
            (CHART / "files" / "alerts.yaml").read_text(encoding="utf-8"),
        )
    },
}

# A node does not start with an invalid file of tokens, so Helm checks them already.
_TOKEN: dict[str, Any] = {
    "type": "object",
    "additionalProperties": False,
    "required": ["name", "hash", "scopes"],
    "properties": {
        "name": {"type": "string", "minLength": 1, "maxLength": NAME_CHARS_MAX},
        "hash": {"type": "string", "pattern": "^sha256:[0-9a-f]{64}$"},
        "scopes": {
            "type": "array",
            "minItems": 1,
            "items": {"enum": [one.name.lower() for one in Scope]},
        },
        "themes": {
            "type": "array",
            "minItems": 1,
            "items": {"type": ["integer", "string"], "pattern": f"{THEME_PATTERN}|^[0-9]+-[0-9]+$"},
        },
        "expires": {"type": "string"},  # the template checks it
    },
}
_GROUP = {
    **_TOKEN,
    "required": ["name", "scopes"],
    "properties": {name: _TOKEN["properties"][name] for name in ("name", "scopes", "themes")},
}

_PULL_POLICY = {"enum": ["IfNotPresent", "Always", "Never"]}
_OBJECTS = {"items": {"type": "object"}}
_NAMED = {"items": {"type": "object", "required": ["name"]}}
_MOUNTS = {"items": {"type": "object", "required": ["name", "mountPath"]}}

_SERVICE_ACCOUNT = {
    "additionalProperties": False,
    "properties": {
        "create": {"type": "boolean"},
        "name": {"type": "string"},
        "annotations": {"type": "object", **_STRING_MAP},
        "automountToken": {"type": "boolean"},
    },
}

_GLOBAL = {
    "type": "object",  # charts that have this one as a dependency may put anything into it
    "properties": {
        "imageRegistry": {"type": ["string", "null"]},
        "imagePullSecrets": {
            "type": ["array", "null"],
            "items": {"type": ["string", "object"], "required": ["name"]},
        },
    },
}


@dataclass(frozen=True, slots=True)
class Value:
    """A row of the table. `schema` has constraints in addition to the type of the default."""

    path: str  # image.tag
    default: object
    help: str
    schema: Mapping[str, Any] = field(default_factory=dict)

    @property
    def whole_schema(self) -> dict[str, Any]:
        return {"type": _TYPES[type(self.default)], "description": self.help, **self.schema}


_REQUIRED = {"minLength": 1}
_COUNT = {"minimum": 1}
_NAMES = {"items": {"type": "string", "minLength": 1}}
_KEDA = {
    "additionalProperties": False,
    "properties": {
        "functions": {
            "type": "array",
            "minItems": 1,
            "items": {"type": "string", "pattern": THEME_PATTERN},
        },
        "maxReplicas": {"type": "integer", "minimum": 1},
        "target": {"type": "integer", "minimum": 1},
    },
    "dependencies": {
        "functions": ["maxReplicas"],
        "maxReplicas": ["functions"],
        "target": ["functions"],
    },
}

# The values of each app in `workers`. A value with the schema `_REQUIRED` has no default.
WORKER_VALUES: tuple[Value, ...] = (
    Value(
        "image",
        "",
        "Your image, with its tag.",
        _REQUIRED,
    ),
    Value("app", "", "Your app, as in `ritornello run`: `shop:app`.", _REQUIRED),
    Value("tokenSecret", "", "A Secret whose `token` key contains the workers' token.", _REQUIRED),
    Value("replicas", 2, "Number of pods. With `keda`, the minimum.", {"minimum": 0}),
    Value(
        "functions",
        [],
        "Process only these handlers' themes or functions, and the `queues`.",
        _NAMES,
    ),
    Value("queues", [], "Process only these task queues, and the `functions`.", _NAMES),
    Value(
        "concurrency",
        10,
        "Concurrent sessions or runs per process. With `isolate`, it is 1.",
        _COUNT,
    ),
    Value(
        "prefetch",
        0,
        "Spare sessions per process, to speed up short handlers. A crash repeats up to that many.",
        {"minimum": 0, "maximum": 16384},
    ),
    Value("processes", 1, "Worker processes per pod.", _COUNT),
    Value(
        "isolate",
        default=False,
        help="One session or run per process, which is killed on timeout or cancellation.",
    ),
    Value(
        "maxRuns",
        0,
        "With `isolate`: replace a process after this number of sessions or runs. 0: never.",
        {"minimum": 0},
    ),
    Value(
        "graceSeconds",
        30,
        "Grace period for current work to finish when a pod stops. After that, other workers "
        "continue it. Kubernetes kills the pod 15 seconds later.",
        {"minimum": 0},
    ),
    Value(
        "check",
        default=True,
        help="Run `ritornello check` before an upgrade that changes image, app, variables or "
        "volumes.",
    ),
    Value(
        "keda",
        {},
        "Autoscale the pods with KEDA: `{functions: [parcel], maxReplicas: 20}`. `functions` names "
        "handlers' themes or functions. `target` is the number of sessions per pod.",
        _KEDA,
    ),
    Value("pullPolicy", "IfNotPresent", "The image pull policy.", _PULL_POLICY),
    Value("env", [], "Extra environment variables, in Kubernetes format.", _NAMED),
    Value("envFrom", [], "Secrets and ConfigMaps with extra variables.", _OBJECTS),
    Value("volumes", [], "Pod volumes.", _NAMED),
    Value("volumeMounts", [], "Mounts for these volumes.", _MOUNTS),
    Value(
        "resources",
        {"requests": {"cpu": "100m", "memory": "256Mi"}},
        "CPU and memory of each pod.",
    ),
    Value("serviceAccountName", "", "An existing ServiceAccount. Default: none."),
    Value("nodeSelector", {}, "Labels of the machines that can run workers.", _STRING_MAP),
    Value("tolerations", [], "Taints that the pods tolerate.", _OBJECTS),
    Value("affinity", {}, "Pod affinity. By default, pods are spread across machines."),
    Value("podAnnotations", {}, "Extra annotations for the pods.", _STRING_MAP),
    Value("podLabels", {}, "Extra labels for the pods.", _STRING_MAP),
    Value(
        "podSecurityContext",
        {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "The pods' security context. If your image has no numeric `USER`, set `runAsUser`.",
    ),
    Value(
        "securityContext",
        {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "The container's security context.",
    ),
)

_WORKERS = {
    "propertyNames": {"pattern": "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$"},
    "additionalProperties": {
        "type": ["object", "null"],  # `--set workers.shop=null` removes an app
        "additionalProperties": False,
        "required": [one.path for one in WORKER_VALUES if one.schema is _REQUIRED],
        "properties": {
            one.path: one.whole_schema
            | ({} if one.schema is _REQUIRED else {"type": [_TYPES[type(one.default)], "null"]})
            for one in WORKER_VALUES
        },
    },
}

VALUES: tuple[Value, ...] = (
    Value(
        "replicas",
        3,
        "Number of nodes. Three survive the loss of one, five the loss of two. "
        "Change it with `helm upgrade`, not with `kubectl scale`.",
        {"enum": [1, 3, 5]},
    ),
    Value(
        "fullnameOverride",
        "",
        "The name of the chart's resources. Default: derived from the release name.",
        {"pattern": "^([a-z]([a-z0-9-]{0,43}[a-z0-9])?)?$"},
    ),
    Value("image.repository", "ritornello", "The image's name, with its registry."),
    Value("image.tag", "", "The image's version. Default: the chart's `appVersion`."),
    Value("image.pullPolicy", "IfNotPresent", "The image pull policy.", _PULL_POLICY),
    Value("image.pullSecrets", [], "Names of image pull Secrets.", _STRINGS),
    Value(
        "settings",
        {
            "http": {"drain_ms": 5000, "leave_min_ms": 5000},
            "node": {"stop_timeout_ms": 10000},
        },
        "The server's settings, by group, as in `docs/settings.md`. The chart itself sets "
        "addresses, paths and members.",
        {**_SETTINGS, "required": ["http", "node"]},
    ),
    Value(
        "auth.existingSecret",
        "",
        "Your own Secret, with the keys `cluster-secret`, `tokens.toml`, `admin-token` and "
        "`metrics-token`. Default: the chart creates one, and keeps it as long as the volumes. "
        "Argo CD and `helm template` need your own: see docs/kubernetes/argo-cd.md. You can "
        "rotate tokens at any time. After changing `cluster-secret`, delete all pods at once.",
    ),
    Value(
        "auth.tokens",
        [],
        "Tokens for your programs: `name`, `hash` and `scopes`, and optionally `themes` and "
        "`expires`, as printed by `ritornello-server new-token`. Nodes apply changes within two "
        "minutes, without a restart.",
        {"items": _TOKEN},
    ),
    Value(
        "auth.groups",
        [],
        "Single sign-on permissions, by group at the `settings.login` provider: `name` and "
        "`scopes`, and optionally `themes`.",
        {"items": _GROUP},
    ),
    Value(
        "tls.secret",
        "",
        "A Secret with `tls.crt`, `tls.key` and `ca.crt` for client connections. The certificate "
        "must have the names `NAME.NAMESPACE.svc` and `*.NAME-peers.NAMESPACE.svc`, and "
        "`localhost` if you use `kubectl port-forward`. Without a Secret or an issuer, there is no "
        "TLS: do that only on a trusted network. A renewed certificate needs no restart.",
    ),
    Value(
        "tls.issuer",
        {},
        "The cert-manager issuer for that certificate, such as `{name: ca, kind: ClusterIssuer}`. "
        "A Vault role needs `require_cn=false`.",
        _ISSUER,
    ),
    Value(
        "tls.names",
        [],
        "Extra names for cert-manager's certificate, such as the name of a load balancer.",
        _STRINGS,
    ),
    Value(
        "peerTls.secret",
        "",
        "A Secret with `tls.crt`, `tls.key` and `ca.crt` for connections between nodes. The "
        "certificate must have the full name of each pod: `NAME-0.NAME-peers.NAMESPACE.svc`. When "
        "you turn this on or off, delete all pods at once, because nodes with and without TLS "
        "cannot connect to each other.",
    ),
    Value("peerTls.issuer", {}, "The cert-manager issuer for that certificate.", _ISSUER),
    Value(
        "service.type",
        "ClusterIP",
        "The type of the Service for clients.",
        {"enum": ["ClusterIP", "NodePort", "LoadBalancer"]},
    ),
    Value("service.annotations", {}, "Annotations for that Service.", _STRING_MAP),
    Value(
        "ingress.host",
        "",
        "The host name of an Ingress for the cluster. Default: no Ingress.",
        {"pattern": "^([a-z0-9*][a-z0-9.-]*)?$"},  # no `https://`, no port
    ),
    Value("ingress.className", "", "The Ingress class. Default: the cluster's default."),
    Value(
        "ingress.tlsSecret", "", "A Secret with the host's certificate. Default: the controller's."
    ),
    Value(
        "ingress.proxyPort",
        0,
        "The HTTP port of a proxy in `extraContainers`, to which the Ingress routes. 0: none.",
        {"minimum": 0, "maximum": 65535},
    ),
    Value(
        "ingress.annotations",
        {
            "nginx.ingress.kubernetes.io/proxy-body-size": "20m",
            "nginx.ingress.kubernetes.io/proxy-buffering": "off",
            "nginx.ingress.kubernetes.io/proxy-read-timeout": "3600",
            "nginx.ingress.kubernetes.io/proxy-send-timeout": "3600",
        },
        "Ingress annotations. WebSockets and event streams need long timeouts. The defaults are "
        "for nginx; other controllers have their own annotations.",
        _STRING_MAP,
    ),
    Value(
        "networkPolicy.clients",
        [],
        "Pods and addresses that may connect to the HTTP port, as in the `from` of a "
        "NetworkPolicy: your programs, and Prometheus and the Ingress controller if you use them. "
        "Default: all.",
        {"items": {"type": "object"}},
    ),
    Value(
        "networkPolicy.peers",
        [],
        "Extra sources for the peer port, in the same format: a standby, or its voters. Default: "
        "only the nodes of this release. With it, the certificate of `peerTls.issuer` also has the "
        "pods' short names.",
        {"items": {"type": "object"}},
    ),
    Value(
        "persistence.size",
        "10Gi",
        "The size of each node's volume. It cannot change after the installation: to enlarge "
        "volumes, edit their PersistentVolumeClaims.",
        _QUANTITY,
    ),
    Value(
        "persistence.storageClass",
        "",
        "The StorageClass of the volumes. Local disks are best. Default: the cluster's.",
    ),
    Value(
        "persistence.labels",
        {},
        "Extra labels for the nodes' PersistentVolumeClaims. Like the size, they cannot change "
        "after the installation.",
        _STRING_MAP,
    ),
    Value(
        "persistence.annotations",
        {},
        "Annotations for these claims. They cannot change after the installation either.",
        _STRING_MAP,
    ),
    Value(
        "persistence.whenDeleted",
        "Retain",
        "What happens to the nodes' volumes and the chart's Secret when you uninstall the release. "
        "`Delete` removes them with all data; it needs Kubernetes 1.27. If you reduce `replicas`, "
        "volumes are always retained.",
        {"enum": ["Retain", "Delete"]},
    ),
    Value(
        "backup.schedule",
        "",
        "The backup schedule, in cron format: `0 3 * * *` is at 3:00 each night. Default: never.",
    ),
    Value("backup.keep", 14, "The number of backups to keep.", {"minimum": 1}),
    Value("backup.history", default=False, help="Include the history of ended runs in backups."),
    Value(
        "backup.s3",
        "",
        "Store backups at `s3://BUCKET/PREFIX` instead of in a volume.",
        {"pattern": "^$|^ *[sS]3://[^/]"},
    ),
    Value(
        "backup.s3Secret",
        "",
        "A Secret with the variables for `backup.s3` and `restoreFrom`, such as "
        "`AWS_ACCESS_KEY_ID`. Default: the role of `serviceAccount`.",
    ),
    Value(
        "backup.existingClaim",
        "",
        "Your own PersistentVolumeClaim for backups, preferably not on the nodes' disks. Default: "
        "the chart creates one, and keeps it when the release is removed.",
    ),
    Value("backup.size", "50Gi", "The size of the volume that the chart creates.", _QUANTITY),
    Value("backup.storageClass", "", "The StorageClass of that volume. Default: the cluster's."),
    Value(
        "backup.upload",
        {},
        "A container that runs after each backup, and copies the files in `/backup` to object "
        'storage: see "Copy backups to object storage" in docs/kubernetes/backups.md.',
        {"anyOf": [{"maxProperties": 0}, {"required": ["image"]}]},
    ),
    Value(
        "monitoring.enabled",
        default=False,
        help="Create a ServiceMonitor and alerts for the Prometheus operator, and a Grafana "
        "dashboard.",
    ),
    Value(
        "monitoring.labels",
        {},
        "Labels by which your Prometheus selects them, such as `release: kube-prometheus-stack`.",
        _STRING_MAP,
    ),
    Value(
        "monitoring.thresholds",
        {},
        "Custom alert thresholds, such as `{RitornelloSessionsWait: 900}`. The defaults are in "
        "`files/alerts.yaml`. Set `RitornelloBackupMissing` to more than the seconds between two "
        "backups.",
        _THRESHOLDS,
    ),
    Value(
        "restore",
        default=False,
        help="Make the first node of a new cluster wait for a backup, and start from it.",
    ),
    Value("restoreFrom", "", "Start a new cluster from the backup with this `s3://` URL."),
    Value(
        "standby.voters",
        [],
        "Make this release a standby (an asynchronous, non-voting replica) of the cluster with "
        "these voters, each as `ID=HOST:PORT`.",
        {"items": {"type": "string", "pattern": "^[A-Za-z0-9._-]+=[^ ,=]+:[0-9]+$"}},
    ),
    Value(
        "standby.members",
        [],
        "In the voters' release: the standbys that you have added, each as `ID=HOST:PORT`. If all "
        "voters lose their volumes, they then wait instead of bootstrapping an empty cluster.",
        {"items": {"type": "string", "pattern": "^[A-Za-z0-9._-]+=[^ ,=]+:[0-9]+$"}},
    ),
    Value(
        "standby.address",
        "",
        "The `HOST:PORT` at which the voters reach the standby. Default: the name of its pod.",
        {"pattern": "^([^ ,=]+:[0-9]+)?$"},
    ),
    Value(
        "recover",
        default=False,
        help="Disaster recovery: create a new cluster from a standby's volume, with the new id in "
        "`settings.node.cluster_id`.",
    ),
    Value(
        "resources",
        {"requests": {"cpu": "250m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}},
        "CPU and memory of each node. The whole state is in memory.",
    ),
    Value("priorityClassName", "", "The PriorityClass of the nodes' pods."),
    Value("nodeSelector", {}, "Labels of the machines that can run nodes.", _STRING_MAP),
    Value("tolerations", [], "Taints that the pods tolerate.", {"items": {"type": "object"}}),
    Value("affinity", {}, "Pod affinity. By default, pods are spread across machines and zones."),
    Value("podAnnotations", {}, "Extra annotations for the nodes' pods.", _STRING_MAP),
    Value("podLabels", {}, "Extra labels for the nodes' pods.", _STRING_MAP),
    Value(
        "podSecurityContext",
        {
            "runAsNonRoot": True,
            "fsGroup": 10001,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "The pods' security context. On OpenShift, set `fsGroup: null`.",
    ),
    Value(
        "extraEnv",
        [],
        "Extra environment variables for the server, such as `OTEL_TRACES_SAMPLER`, in Kubernetes "
        "format.",
        _NAMED,
    ),
    # Templates must not need new values or their groups, so that `helm upgrade --reuse-values`
    # works from a chart without them.
    Value(
        "global",
        {},
        "Values for all charts of a release. `imageRegistry` is the registry of images whose name "
        "has none, and `imagePullSecrets` names extra image pull Secrets.",
        _GLOBAL,
    ),
    Value(
        "extraEnvFrom",
        [],
        "Secrets and ConfigMaps whose keys become environment variables of the server, such as "
        "`{secretRef: {name: tracing}}`.",
        _OBJECTS,
    ),
    Value("extraVolumes", [], "Extra volumes for the nodes' pods.", _NAMED),
    Value("extraVolumeMounts", [], "Mounts for these volumes in the server's container.", _MOUNTS),
    Value("extraContainers", [], "Sidecar containers in the nodes' pods.", _NAMED),
    Value(
        "extraInitContainers",
        [],
        "Extra init containers, which run after the chart's own.",
        _NAMED,
    ),
    Value(
        "serviceAccount",
        {},
        "The ServiceAccount of nodes and backups, for example for access to object storage: "
        "`{create: true, annotations: {…}}` creates one, `{name: mine}` uses yours. Pods get its "
        "token only with `automountToken: true`. Default: the namespace's, without its token.",
        _SERVICE_ACCOUNT,
    ),
    Value(
        "separateMachines",
        default=False,
        help="Never run two nodes on one machine (required anti-affinity). A pod stays pending "
        "until a machine is available. Default: the scheduler avoids it if it can.",
    ),
    Value(
        "commonLabels",
        {},
        "Extra labels for all objects and pods. The nodes' claims have `persistence.labels` "
        "instead.",
        _STRING_MAP,
    ),
    Value(
        "commonAnnotations",
        {},
        "Extra annotations for all objects. Pods have `podAnnotations` instead, and the nodes' "
        "claims `persistence.annotations`.",
        _STRING_MAP,
    ),
    Value(
        "jobs.podLabels",
        {},
        "Extra labels for job pods: backups, the membership job, the workers' checks, and `helm "
        "test`.",
        _STRING_MAP,
    ),
    Value("jobs.podAnnotations", {}, "Extra annotations for these pods.", _STRING_MAP),
    Value(
        "jobs.activeDeadlineSeconds",
        0,
        "The timeout for each of these jobs. 0: six hours for a backup, one hour for a check, 280 "
        "seconds for the membership job, and 300 for `helm test`.",
        {"minimum": 0},
    ),
    Value(
        "jobs.deadlineSeconds",
        {},
        "Per-job timeouts, such as `{members: 600}`. The keys are `backup`, `check`, `members` and "
        "`test`. They override `jobs.activeDeadlineSeconds`, unless they are 0.",
        {
            "propertyNames": {"enum": ["backup", "check", "members", "test"]},
            "additionalProperties": {"type": ["integer", "null"], "minimum": 0},
        },
    ),
    Value(
        "workers",
        {},
        'Your apps, each under a name: see "Run your workers" in the chart\'s README.',
        _WORKERS,
    ),
)

_HEAD = "# Generated by `make docs` from helm/values.py; do not edit. Put your values into a file\n"
_HEAD += "# of your own: helm install ritornello helm/ritornello --values mine.yaml\n"
_BEGIN, _END = "<!-- Made by `make docs` from helm/values.py. -->\n", "<!-- End -->\n"


def values_yaml() -> str:
    """Return `values.yaml`: all defaults, with their descriptions."""
    lines: list[str] = []
    group = ""
    for one in VALUES:
        parent, _, name = one.path.rpartition(".")
        if not parent or parent != group:
            lines.append("")
        if parent and parent != group:
            lines.append(f"{parent}:")
        group = parent
        indent = "  " if parent else ""
        mark = f"{indent}# "
        lines += textwrap.wrap(
            one.help, _WIDTH, initial_indent=mark, subsequent_indent=mark, break_on_hyphens=False
        )
        lines += _yaml(name, one.default, indent)
    return _HEAD + "\n".join(lines) + "\n"


def _yaml(name: str, value: object, indent: str) -> list[str]:
    if isinstance(value, dict) and value:
        inner = [_yaml(key, one, f"{indent}  ") for key, one in value.items()]
        return [f"{indent}{name}:", *(line for lines in inner for line in lines)]
    return [f"{indent}{name}: {json.dumps(value)}"]


def worker_defaults() -> str:
    """Return the defaults of each app in `workers`. Helm has no place for them in `values.yaml`."""
    lines = [line for one in WORKER_VALUES for line in _yaml(one.path, one.default, "")]
    return "\n".join(["# Generated by `make docs` from helm/values.py; do not edit.", *lines, ""])


def values_schema() -> str:
    """Return the JSON Schema that Helm checks values with. It refuses unknown values."""
    root = _object({})
    root["$schema"] = "http://json-schema.org/draft-07/schema#"
    # Helm adds it if this chart is a dependency of another one.
    root["properties"]["enabled"] = {"type": "boolean"}
    for one in VALUES:
        parent, _, name = one.path.rpartition(".")
        place = root["properties"].setdefault(parent, _object({})) if parent else root
        place["properties"][name] = one.whole_schema
    # Refuse an empty group, for example with all lines commented out: it would remove the defaults.
    groups = {one.path.partition(".")[0] for one in VALUES if "." in one.path}
    groups -= {"standby", "jobs"}  # `helm upgrade --reuse-values` from an older chart lacks them
    root["required"] = sorted({*groups, "settings"})
    return json.dumps(root, indent=2) + "\n"


def _object(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def chart_readme() -> str:
    """Return the chart's README with the values of an app, which `values.yaml` cannot show."""
    text = (CHART / "README.md").read_text(encoding="utf-8")
    before, _, rest = text.partition(_BEGIN)
    _, _, after = rest.partition(_END)
    return f"{before}{_BEGIN}\n{_table(WORKER_VALUES)}\n\n{_END}{after}"


_AS_IN_KUBERNETES = (
    *("env", "envFrom", "volumes", "volumeMounts"),
    *("nodeSelector", "tolerations", "podAnnotations", "podLabels"),
)


def _table(values: tuple[Value, ...]) -> str:
    rows = ["| Value | Description | Default |", "| --- | --- | --- |"]
    for one in values:
        if one.path in _AS_IN_KUBERNETES:
            continue
        default = "required" if one.schema is _REQUIRED else f"`{json.dumps(one.default)}`"
        rows.append(f"| `{one.path}` | {one.help} | {default} |")
    names = ", ".join(f"`{name}`" for name in _AS_IN_KUBERNETES)
    return "\n".join([*rows, "", f"These work as usual in Kubernetes: {names}."])
