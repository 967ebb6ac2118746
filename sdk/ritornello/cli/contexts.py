"""The user's file of saved clusters, with their addresses and token files.

    current = "local"

    [contexts.local]
    urls = ["http://127.0.0.1:7601"]

    [contexts.production]
    urls = ["https://a.example:7601", "https://b.example:7601"]
    token_file = "~/.ritornello-token"
    ca_file = "/etc/ssl/ours.pem"

The file never contains a token itself.
"""

import difflib
import os
import ssl
import tomllib
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import mkstemp

import click

from ritornello.sessions.client import DEFAULT_URL, token_in
from ritornello.system.text import NotUtf8Error, text_in

CONFIG_VARIABLE = "RITORNELLO_CONTEXTS"

_from_pipes: dict[Path, bytes] = {}


class ContextError(ValueError):
    """The contexts file, or a file that it names, is missing or invalid."""


@dataclass(frozen=True, slots=True)
class Context:
    """A saved cluster."""

    urls: tuple[str, ...] = (DEFAULT_URL,)
    token_file: str | None = None
    ca_file: str | None = None  # CA certificates to trust instead of the system's

    def token(self) -> str | None:
        """Read the token from its file. Raises ValueError."""
        if self.token_file is None:
            return None
        try:
            text = text_in(_read_again(Path(self.token_file).expanduser()))
        except NotUtf8Error as error:
            raise ContextError(f"{self.token_file} {error}") from None
        except (OSError, RuntimeError) as error:  # RuntimeError: no home directory
            raise ContextError(f"{self.token_file}: {_why(error)}") from error
        return token_in(text.strip(), self.token_file)

    def tls(self) -> ssl.SSLContext | None:
        """TLS that trusts `ca_file`, or None to trust the system's CAs. Raises `ContextError`."""
        if self.ca_file is None:
            return None
        try:
            context = _trusting(Path(self.ca_file).expanduser())
        except NotUtf8Error as error:
            raise ContextError(f"{self.ca_file} {error}") from None
        except (OSError, RuntimeError) as error:  # ssl.SSLError is an OSError
            raise ContextError(f"{self.ca_file}: {_why(error)}") from error
        # By default, Python refuses the CAs that `openssl req -x509` makes, because
        # they do not state their key usage. Nodes and other programs accept them.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
        return context


def _trusting(path: Path) -> ssl.SSLContext:
    if path.is_file():
        return ssl.create_default_context(cafile=path)
    # A pipe can be read only once. `cadata` must be ASCII, but a bundle's comments need not be.
    text = text_in(_read_again(path)).encode("ascii", "ignore").decode()
    return ssl.create_default_context(cadata=text or "\n")  # an empty text selects the system's CAs


def _why(error: OSError | RuntimeError) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


@dataclass(slots=True)
class Contexts:
    """All saved clusters."""

    path: Path | None  # None: the user has no home directory
    current: str | None = None
    known: dict[str, Context] = field(default_factory=dict)

    def get(self, name: str | None) -> Context:
        """A cluster by name. Without a name, the current cluster, or else a node on this machine.

        Raises `ContextError`.
        """
        selected = self.current if name is None else name
        if selected is None:
            return Context()
        context = self.known.get(selected)
        if context is None:
            names = ", ".join(sorted(self.known)) or "none"
            place = "" if self.path is None else f" in {self.path}"
            raise ContextError(f"there is no context {selected!r}{place}; known: {names}")
        return context

    def save(self) -> None:
        """Write the file, and make it readable only by its owner. Raises `ContextError`."""
        if self.path is None:
            raise ContextError(f"this user has no home directory: name a file in {CONFIG_VARIABLE}")

        lines = [] if self.current is None else [f"current = {_quote(self.current)}", ""]
        for name, context in sorted(self.known.items()):
            urls = ", ".join(map(_quote, context.urls))
            lines += [f"[contexts.{_quote(name)}]", f"urls = [{urls}]"]
            for key, path in (("token_file", context.token_file), ("ca_file", context.ca_file)):
                if path is not None:
                    lines.append(f"{key} = {_quote(path)}")
            lines.append("")

        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = self.path.resolve()  # write to a symbolic link's target
            descriptor, temporary = mkstemp(prefix=f"{file.name}.", dir=file.parent)  # mode 0600
            try:
                with os.fdopen(descriptor, "w", encoding="utf-8") as stream:
                    stream.write("\n".join(lines))
                Path(temporary).replace(file)
            except BaseException:
                Path(temporary).unlink()
                raise
        except OSError as error:
            raise ContextError(f"{self.path}: {error.strerror}") from error


def default_path() -> Path | None:
    """The path of the file. None if the user has no home directory, or no access to it."""
    from_variable = os.environ.get(CONFIG_VARIABLE)
    if from_variable:
        return Path(from_variable)

    base = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    try:
        path = Path(base).expanduser() / "ritornello" / "contexts.toml"
    except RuntimeError:
        return None

    try:
        path.stat()
    except PermissionError:
        return None
    except OSError:
        pass  # the file does not exist yet; `load` reports other errors
    return path


def load(path: Path | None) -> Contexts:
    """Read the file, which may be missing. Raises `ContextError`."""
    if path is None:
        return Contexts(None)

    try:
        document = tomllib.loads(text_in(path.read_bytes()))
    except FileNotFoundError:
        return Contexts(path)
    except NotUtf8Error as error:
        raise ContextError(f"{path} {error}") from None
    except (OSError, ValueError, RecursionError) as error:
        raise ContextError(f"{path}: {error}") from error
    _check_spelling(document, ("current", "contexts"), f"{path}: the file")

    contexts: dict[str, Context] = {}
    tables = document.get("contexts", {})
    if not isinstance(tables, dict):
        raise ContextError(f"{path}: `contexts` must be a table of tables")
    for name, table in tables.items():
        urls = table.get("urls") if isinstance(table, dict) else None
        if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
            raise ContextError(f"{path}: the context {name!r} needs `urls`, a list of strings")
        _check_spelling(table, ("urls", "token_file", "ca_file"), f"{path}: the context {name!r}")
        files = {key: table.get(key) for key in ("token_file", "ca_file")}
        for key, file in files.items():
            if file is not None and not isinstance(file, str):
                raise ContextError(f"{path}: `{key}` of the context {name!r} must be a string")
        contexts[name] = Context(tuple(urls), **files)

    current = document.get("current")
    if current is not None and not isinstance(current, str):
        raise ContextError(f"{path}: `current` must be the name of a context")
    return Contexts(path, current, contexts)


def _read_again(path: Path) -> bytes:
    """Read a file that may have changed. For an exhausted pipe, return what it gave last."""
    content = path.read_bytes()
    if path.is_file():
        return content
    if content:
        _from_pipes[path] = content
    return _from_pipes.get(path, b"")


def _check_spelling(keys: Collection[str], valid: tuple[str, ...], place: str) -> None:
    """Warn of misspelled keys. Unknown keys are no error: they may be notes, or newer settings."""
    for key in keys:
        near = difflib.get_close_matches(key.lower(), valid, 1, cutoff=0.65)
        if near and near[0] not in keys:
            warning = f"{place} has the unknown key {key!r}; did you mean `{near[0]}`?"
            click.echo(f"warning: {warning}", err=True)


def _quote(text: str) -> str:
    """Quote a text as a basic string of TOML."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    shown = (char if char.isprintable() else f"\\U{ord(char):08x}" for char in escaped)
    return f'"{"".join(shown)}"'
