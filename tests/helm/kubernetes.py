"""The parts of a Kubernetes API server that Helm needs to install a chart and look up objects."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import yaml
from helm_python import Config

from tests.helm.rendering import NAMESPACE

KINDS = {
    "api/v1": {
        "ConfigMap": "configmaps",
        "Secret": "secrets",
        "Service": "services",
    },
    "apis/apps/v1": {"StatefulSet": "statefulsets"},
    "apis/batch/v1": {"Job": "jobs"},
    "apis/networking.k8s.io/v1": {"NetworkPolicy": "networkpolicies"},
    "apis/policy/v1": {"PodDisruptionBudget": "poddisruptionbudgets"},
}


def _group(path):
    return path.split("/")[1] if path.startswith("apis/") else ""


def _groups():
    for path in KINDS:
        if group := _group(path):
            version = {"groupVersion": f"{group}/v1", "version": "v1"}
            yield {"name": group, "versions": [version], "preferredVersion": version}


def _resources(path):
    return {
        "kind": "APIResourceList",
        "groupVersion": path.partition("/")[2],
        "resources": [
            {"name": plural, "kind": kind, "namespaced": True, "verbs": ["get", "patch"]}
            for kind, plural in KINDS[path].items()
        ],
    }


def _schema(path):
    """A schema that tells Helm that the server validates fields."""
    return {
        "openapi": "3.0.0",
        "info": {"title": path, "version": "1"},
        "paths": {
            f"/{path}/namespaces/{{namespace}}/{plural}/{{name}}": {
                "patch": {
                    "parameters": [{"name": "fieldValidation", "in": "query"}],
                    "responses": {},
                    "x-kubernetes-group-version-kind": {
                        "group": _group(path),
                        "version": "v1",
                        "kind": kind,
                    },
                }
            }
            for kind, plural in KINDS[path].items()
        },
    }


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        path = self.path.partition("?")[0].strip("/")
        fixed = {
            "version": {"major": "1", "minor": "37", "gitVersion": "v1.37.0"},
            "api": {"kind": "APIVersions", "versions": ["v1"]},
            "apis": {"kind": "APIGroupList", "groups": list(_groups())},
            "openapi/v3": {
                "paths": {one: {"serverRelativeURL": f"/openapi/v3/{one}"} for one in KINDS}
            },
        }
        if path in fixed:
            self._answer(fixed[path])
        elif path in KINDS:
            self._answer(_resources(path))
        elif (of := path.removeprefix("openapi/v3/")) in KINDS:
            self._answer(_schema(of))
        elif path in self.server.objects:
            self._answer(self.server.objects[path])
        elif path.endswith("/jobs") and "watch=" not in self.path:
            jobs = [one for name, one in self.server.objects.items() if name.startswith(path)]
            self._answer({"kind": "JobList", "apiVersion": "batch/v1", "items": jobs})
        else:
            self._answer({"kind": "Status", "status": "Failure", "reason": "NotFound"}, 404)

    def do_PATCH(self):
        path = self.path.partition("?")[0].strip("/")
        sent = self._read()
        if sent["kind"] == "Job":
            sent["status"] = {"conditions": [{"type": "Complete", "status": "True"}]}
        self.server.objects[path] = sent
        self._answer(sent)

    def do_DELETE(self):
        self._read()
        self.server.objects.pop(self.path.strip("/"), None)
        self._answer({"kind": "Status", "status": "Success"})

    def _read(self):
        return yaml.safe_load(self.rfile.read(int(self.headers["Content-Length"])))

    def _answer(self, content, status=200):
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def api_server():
    """Run a server on loopback. `objects` has the objects that it received, by path."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.daemon_threads = True
        server.objects = {}
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def helm_for(server):
    """A Helm client of this server. Use it as a context manager."""
    return Config(
        kube_apiserver=f"http://127.0.0.1:{server.server_port}",
        kubeconfig_content="{apiVersion: v1, kind: Config}",
        namespace=NAMESPACE,
        storage_driver="memory",
    )
