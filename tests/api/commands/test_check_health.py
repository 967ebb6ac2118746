"""`check-health` finds a node by the node's settings."""

from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster import Address
from tests.api.commands.disks import run
from tests.api.servers import HTTP, in_a_thread, server

pytestmark = pytest.mark.live


def test_a_node_is_found_by_its_settings(tmp_path: Path) -> None:
    with in_a_thread(server(tmp_path, authority=trustme.CA())) as node:
        http = node.server.settings.http
        bind = ("--http-bind", f"127.0.0.1:{node.port}")
        tls = ("--http-tls-certificate-file", str(http.tls_certificate_file))
        assert run("check-health", "--ready", *bind, *tls).exit_code == ExitStatus.STOPPED
        assert run("check-health", *bind).exit_code == ExitStatus.UNEXPECTED  # without TLS
        node.front.health.is_draining = True
        assert run("check-health", *bind, *tls).exit_code == ExitStatus.STOPPED
        leaving = run("check-health", "--ready", *bind, *tls)
        assert leaving.exit_code == ExitStatus.UNEXPECTED
        assert "about to stop" in leaving.output
    gone = run("check-health", *bind, *tls)
    assert gone.exit_code == ExitStatus.UNEXPECTED
    assert f"no response from {bind[1]}: " in gone.output


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("bind", ["[::]:{0}", "127.0.0.1:{0},[::1]:{0}"])
def test_a_node_is_found_if_the_machine_has_only_one_kind_of_address(
    tmp_path: Path, host: str, bind: str
) -> None:
    http = replace(HTTP, bind=Address(host, 0))
    with in_a_thread(server(tmp_path, http=http)) as node:
        found = run("check-health", "--http-bind", bind.format(node.port))
    assert (found.exit_code, found.output) == (ExitStatus.STOPPED, '{"status":"ok","checks":{}}\n')


def test_an_error_names_the_addresses_that_were_tried() -> None:
    found = run("check-health", "--http-bind", "[::]:1")
    assert found.exit_code == ExitStatus.UNEXPECTED
    assert "no response from 127.0.0.1:1, [::1]:1: " in found.output
