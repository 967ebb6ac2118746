"""`ritornello-server check-health`: checks the node on this machine.

For supervisors that can only run a command, such as Docker. The command reads the node's settings
to find its address, and whether it uses TLS.
"""

import ssl
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, cast

import click

from ritornello_api.process.statuses import ExitStatus
from ritornello_api.settings import SettingsCommand, read_flags, settings_options
from ritornello_cluster import Address
from ritornello_cluster.error_text import reason_of
from ritornello_cluster.network.settings import Bind, addresses_in

_TIMEOUT_S = 10.0


@click.command("check-health", cls=SettingsCommand)
@click.option("--ready", is_flag=True, help="Check readiness (/readyz), not liveness (/livez).")
@settings_options(["http"])
def check_health(*, ready: bool, **given: Any) -> None:  # noqa: ANN401 - a flag for each setting
    """Check the local node's health. Exits with status 0 if it is healthy."""
    values = read_flags(given).values
    bind = cast("Bind", values["http.bind"].value)
    addresses = [address for bound in addresses_in(bind) for address in _reachable(bound)]
    if not all(address.port for address in addresses):
        click.echo("error: http.bind has port 0, so the node's port is unknown", err=True)
        sys.exit(ExitStatus.SETTINGS)

    context = None
    if values["http.tls_certificate_file"].value is not None:
        # Do not verify the certificate: it has the node's public name, not this address. That is
        # safe, because the request contains no secret.
        context = ssl._create_unverified_context()  # noqa: S323, SLF001

    try:
        with closing(_connect(addresses, context)) as connection:
            connection.request("GET", "/readyz" if ready else "/livez")
            answer = connection.getresponse()
            click.echo(answer.read())
    except (OSError, HTTPException) as error:
        tried = ", ".join(map(str, addresses))
        click.echo(f"error: no response from {tried}: {reason_of(error)}", err=True)
        sys.exit(ExitStatus.UNEXPECTED)
    sys.exit(ExitStatus.STOPPED if answer.status == HTTPStatus.OK else ExitStatus.UNEXPECTED)


def _reachable(bound: Address) -> list[Address]:
    """Return the addresses at which this machine reaches a listener.

    A listener on `[::]` accepts IPv4 and IPv6, but a container may have only one of them.
    """
    hosts = {"0.0.0.0": ["127.0.0.1"], "::": ["127.0.0.1", "::1"]}  # noqa: S104 - not bound here
    return [Address(host, bound.port) for host in hosts.get(bound.host, [bound.host])]


def _connect(addresses: list[Address], context: ssl.SSLContext | None) -> HTTPConnection:
    """Connect to the first address that accepts. Raises the last error if none does."""
    *others, last = addresses
    for address in others:
        with suppress(OSError):
            return _connect([address], context)
    connection = (
        HTTPConnection(*last, timeout=_TIMEOUT_S)
        if context is None
        else HTTPSConnection(*last, timeout=_TIMEOUT_S, context=context)
    )
    connection.connect()
    return connection
