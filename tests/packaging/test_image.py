"""Dockerfile and compose.yaml agree with the server and with each other."""

import re
import tomllib
from pathlib import Path
from typing import Any

import yaml

from ritornello_api.main import COMMANDS
from ritornello_api.settings import ServerSettings, build, read_sources

ROOT = Path(__file__).parents[2]
DOCKERFILE = re.sub(r"^#.*\n|\\\n", "", (ROOT / "Dockerfile").read_text(), flags=re.MULTILINE)
INSTRUCTIONS = [
    (line.split()[0], re.findall(r'[^\s,"\[\]]+', line)[1:])
    for line in DOCKERFILE.splitlines()
    if line
]
LAST = dict(INSTRUCTIONS)  # by kind of instruction; only the last `CMD` or `USER` counts
COPIES = [words for name, words in INSTRUCTIONS if name == "COPY" and "--from" not in words[0]]

SERVICES: dict[str, Any] = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
NODES = {name: one for name, one in SERVICES.items() if name.startswith("node-")}
CLIENTS = {name: one for name, one in SERVICES.items() if name not in NODES}


def settings_of(service: dict[str, Any]) -> ServerSettings:
    (path,) = (one.split("=")[1] for one in LAST["ENV"] if one.startswith("RITORNELLO_CONFIG="))
    (file,) = (source for source, target in COPIES if target == path)
    return build(read_sources({}, service.get("environment", {}), ROOT / file))


def test_the_build_context_has_all_needed_files() -> None:
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    included = {line[1:] for line in ignored if line.startswith("!")}
    assert "*" in ignored
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wheel = project["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = {
        *(source for source, _ in COPIES if source != "."),
        *wheel["packages"],
        wheel["hooks"]["custom"]["path"],
        *project["project"]["license-files"],
        project["project"]["readme"],
        "pyproject.toml",
        "sdk/pyproject.toml",
    }
    assert {one for one in needed | included if not (ROOT / one).exists()} == set()
    assert {one for one in needed if one.split("/")[0] not in included} == set()


def test_the_image_matches_the_ports_volume_and_commands_of_the_server() -> None:
    settings = settings_of({})
    assert str(settings.http.bind.port) in LAST["EXPOSE"]
    assert LAST["VOLUME"] == [str(settings.node.data_directory.parent)]
    for name in ("CMD", "HEALTHCHECK"):
        program, command = LAST[name][-2:]
        assert program == "ritornello-server"
        assert command in COMMANDS


def test_the_nodes_in_compose_yaml_can_reach_each_other() -> None:
    ports = set()
    for name, node in NODES.items():
        settings = settings_of(node)
        assert settings.node.node_id == name
        assert {peer: at.host for peer, at in settings.node.peers.items()} == {n: n for n in NODES}
        assert str(settings.node.bind.port) in LAST["EXPOSE"]
        address, port, target = node["ports"][0].split(":")
        assert address == "127.0.0.1"  # the nodes require no tokens, so they must not be public
        assert int(target) == settings.http.bind.port
        ports.add(port)
    assert len(ports) == 3


def test_the_clients_in_compose_yaml_know_all_nodes() -> None:
    urls = [f"http://{name}:{settings_of(node).http.bind.port}" for name, node in NODES.items()]
    for client in CLIENTS.values():
        assert client["environment"]["RITORNELLO_URL"].split(",") == urls
