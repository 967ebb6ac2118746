"""Shared by all commands: the selected cluster, a client for it, and checks of arguments."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce, wraps
from pathlib import Path
from typing import Any, TypeVar

import click

from ritornello.cli import contexts, output
from ritornello.cli.unreachable import warn_if_unreachable
from ritornello.common.times import seconds_of
from ritornello.fields import theme_of
from ritornello.limits import Options, Preference
from ritornello.sessions.client import Client as AsyncClient
from ritornello.sessions.client import token_in
from ritornello.sync import Client
from ritornello.transport.core import Token
from ritornello.transport.nodes import node_urls

C = TypeVar("C", bound=Callable[..., Any])


@dataclass(slots=True)
class GlobalOptions:
    """The options before the command."""

    urls: tuple[str, ...]
    context: str | None
    token_file: str | None
    ca_file: str | None
    timeout_s: float
    is_json: bool
    path: Path | None  # path of the contexts file
    is_explicit: bool = False  # whether an option selects the cluster, rather than a default

    def warn_if_ignored(self, used: tuple[str, ...]) -> None:
        """Warn if the options select a cluster, but the app uses none of its addresses.

        This is no error, because different addresses may belong to the same cluster.
        """
        with suppress(ValueError):  # an invalid address is not the app's either
            if not self.is_explicit or set(used) & set(node_urls(self.cluster().urls)):
                return
        output.note(
            f"ritornello: the app names {', '.join(used)}, so --folder, --url and --context are "
            "ignored. To use them, remove the folder or URL from `App(...)`"
        )

    def cluster(self) -> contexts.Context:
        """The selected cluster. Raises `ContextError`."""
        selected = contexts.load(self.path).get(self.context)
        if self.urls:
            # --url may name a node of a different cluster, which must not get the token of the
            # current context. So the context's token is used only if -c selects the context.
            selected = (
                replace(selected, urls=self.urls) if self.context else contexts.Context(self.urls)
            )

        if self.token_file is not None:
            selected = replace(selected, token_file=self.token_file)
        ca_file = self.ca_file
        if ca_file is None:
            ca_file = self._read_variable("RITORNELLO_CA_FILE", selected.ca_file)
        return selected if ca_file is None else replace(selected, ca_file=ca_file)

    def token(self, cluster: contexts.Context) -> Token:
        """The token for a cluster. Raises ValueError."""
        from_variable = None
        if self.token_file is None:
            from_variable = self._read_variable("RITORNELLO_TOKEN", cluster.token_file)
        return (
            cluster.token if from_variable is None else token_in(from_variable, "RITORNELLO_TOKEN")
        )

    def _read_variable(self, name: str, saved: str | None) -> str | None:
        """Read an environment variable.

        Returns None if -c selects a context that has a value of its own (`saved`).
        """
        if self.context is not None and saved is not None:
            return None  # the variable may be for another cluster
        return os.environ.get(name) or None

    def _read_token(self, cluster: contexts.Context) -> Token:
        """The token. A token file is read now, to report errors early. Raises ValueError."""
        token = self.token(cluster)
        if callable(token):
            token()
        return token

    def async_client(self, prefer: Preference = "any") -> AsyncClient:
        """An asyncio client for the selected cluster. Raises ValueError."""
        return AsyncClient._beside(self.client(prefer))

    def client(self, prefer: Preference = "any") -> Client:
        """A client for the selected cluster. Raises ValueError."""
        cluster = self.cluster()
        options = Options(timeout_s=self.timeout_s, prefer=prefer)
        token = self._read_token(cluster)
        tls = cluster.tls()
        warn_if_unreachable(cluster.urls, self.timeout_s)
        return Client(cluster.urls, token=token, tls=tls, options=options)

    def clients(self) -> list[Client]:
        """A client for each node, without retries. Raises ValueError."""
        cluster = self.cluster()
        options = Options(timeout_s=self.timeout_s, retries=False)
        token = self._read_token(cluster)
        tls = cluster.tls()
        return [
            Client(url, token=token, tls=tls, options=options) for url in node_urls(cluster.urls)
        ]


def with_client(call: Callable[..., Any]) -> Callable[..., Any]:
    """Pass a client, and the option --json, to a command."""

    @click.pass_obj
    @wraps(call)
    def called(global_options: GlobalOptions, /, **arguments: Any) -> Any:  # noqa: ANN401 - click's
        with global_options.client() as client:
            return call(client, is_json=global_options.is_json, **arguments)

    return called


def together(*options: Callable[[Any], Any]) -> Callable[[C], C]:
    """Combine options to one decorator. The help lists them in this order."""
    return lambda command: reduce(
        lambda decorated, option: option(decorated), reversed(options), command
    )


def say_one(value: Any, *, is_json: bool) -> None:  # noqa: ANN401 - any model
    """Print an object, field by field."""
    if is_json:
        output.say_json(value)
        return
    rows = ((name, getattr(value, name)) for name in value.__struct_fields__)
    output.table(("field", "value"), rows)


def say_done(session: str, what: str, *, is_json: bool) -> None:
    """Print what was done with a session."""
    if is_json:
        output.say_json({"session": session, "done": what})
    else:
        output.row((session, what))


def confirm(question: str, *, is_sure: bool) -> None:
    """Ask for confirmation, unless `--yes` was given. Scripts are not asked."""
    if not is_sure and sys.stdin.isatty():
        click.confirm(output.escaped(question, sys.stderr), abort=True, err=True)


def theme(value: str | int) -> int:
    """A type for click: a theme, by its number or its name."""
    try:
        return theme_of(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


THEME = click.types.FuncParamType(theme)


def function_name(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """A click callback, which checks the name of a function."""
    if value is not None:
        try:
            theme_of(value)
        except ValueError as error:
            raise click.BadParameter(str(error).replace("theme", "function"), ctx, param) from None
    return value


class Seconds(click.FloatRange):
    """A duration within limits, such as `90` or `5m`, or a date to wait for."""

    name = "seconds"

    def convert(
        self,
        value: Any,  # noqa: ANN401 - click's
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> float:
        try:
            seconds = seconds_of(str(value), "the time")
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return float(super().convert(seconds, param, ctx))


def utf8(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """A click callback, which checks that an argument is UTF-8: shells can pass any bytes."""
    try:
        (value or "").encode()
    except UnicodeEncodeError as error:
        raise click.BadParameter("it is not UTF-8", ctx, param) from error
    return value
