"""`ritornello-server backup`: writes the state of a cluster to a file, or to S3.

A backup is a checkpoint, which is an SQLite file. The data comes from a running node, or from the
disk of a stopped node. The backup is written to a temporary file, which replaces an existing backup
only after it was synced and checked.
"""

import asyncio
import contextlib
import os
import ssl
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import click

from ritornello_api.commands.bucket import Bucket, FileOrBucket, progress, temporary_file
from ritornello_api.commands.disk import read_node
from ritornello_api.commands.phrases import moment, sessions
from ritornello_api.commands.rebirth import write_state
from ritornello_api.commands.refusals import BackupError, refusals
from ritornello_api.words.files import text_in
from ritornello_cluster.reasons import reason_of
from ritornello_cluster.storage.errors import disk_errors
from ritornello_cluster.storage.state_file import Summary, put_in_place, receive
from ritornello_state import StateMachine

SNAPSHOT = "/v1/cluster/snapshot"
_CHECKED = "/v1/cluster/backups"

# The maximum time between two pieces of a download. The first piece takes longest, because the node
# copies its checkpoint before it sends anything.
READ_TIMEOUT_S = 120.0
_CONNECT_TIMEOUT_S = 10.0
_PIECE_BYTES = 1 << 20
_PROBLEM_BYTES_MAX = 2_000
_MIB = 1 << 20
_TOKEN_BYTES_MAX = 4096

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command("backup")
@click.option("--url", metavar="URL", help="A running node, such as http://127.0.0.1:7601.")
@click.option(
    "--token-file",
    type=_FILE,
    metavar="FILE",
    help="A file that contains only a token, with the scope admin for all themes.",
)
@click.option(
    "--authority-file",
    type=_FILE,
    metavar="FILE",
    help="A PEM file with the CA that signed the node's certificate, if the system does not trust "
    "it.",
)
@click.option(
    "--data-directory",
    "directory",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Instead of --url: the data directory of a stopped node.",
)
@click.option(
    "--uncommitted",
    is_flag=True,
    help="With --data-directory: include the last entries of the journal even if they may not be "
    "committed. Use this for a cluster of one node, because it has acknowledged these entries.",
)
@click.option(
    "--output",
    required=True,
    type=FileOrBucket(dir_okay=False, path_type=Path),
    metavar="FILE|URL",
    help="The file to write, or s3://BUCKET/PREFIX. In S3, each backup gets a new name.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="With S3: after a good backup, delete all but the newest N of this cluster.  "
    "[default: keep all]",
)
@click.option("--force", is_flag=True, help="Replace the file if it exists.")
def backup(
    url: str | None,
    token_file: Path | None,
    authority_file: Path | None,
    directory: Path | None,
    uncommitted: bool,  # noqa: FBT001 - a flag
    output: Path | Bucket,
    keep: int | None,
    force: bool,  # noqa: FBT001
) -> None:
    """Back up a cluster to a file or to S3, as an SQLite database.

    Reads any running node (--url), or the disk of a stopped node (--data-directory). Checks the
    whole backup before it replaces or creates the file.

    S3 uses the settings of AWS, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL.
    """
    if (url is None) == (directory is None):
        raise click.UsageError(
            "use either --url for a running node, or --data-directory for a stopped one"
        )
    if directory is not None and (token_file or authority_file):
        raise click.UsageError("--token-file and --authority-file require --url")
    if url is not None and uncommitted:
        raise click.UsageError("--uncommitted requires --data-directory")
    if url is not None:
        _check_url(url, has_authority=authority_file is not None)
    _check_output(output, keep, force=force)

    def take(file: Path) -> tuple[StateMachine, Summary]:
        with disk_errors(os.fspath(file), "write"):
            if url is not None:
                return download(url, file, token_file, authority_file)
            return copy(directory or Path(), file, has_all=uncommitted)

    with refusals():
        if isinstance(output, Bucket):
            _to_bucket(take, output, keep)
        else:
            _describe(str(output), *take(output))
    if url is not None:
        asyncio.run(_report(url, token_file, authority_file))


def _check_output(output: Path | Bucket, keep: int | None, *, force: bool) -> None:
    """Raises `click.UsageError`."""
    if isinstance(output, Bucket):
        if output.is_one_backup:
            raise click.UsageError("in S3, each backup gets a new name; write s3://BUCKET/PREFIX")
        return
    if keep is not None:
        raise click.UsageError("--keep requires --output s3://BUCKET/PREFIX")
    if not (os.access(output.parent, os.W_OK | os.X_OK) and output.parent.is_dir()):
        raise click.UsageError(f"cannot write files in {output.parent}; choose another --output")
    if output.exists() and not force:
        raise click.UsageError(f"{output} already exists; choose another name, or use --force")


def _to_bucket(
    take: Callable[[Path], tuple[StateMachine, Summary]], bucket: Bucket, keep: int | None
) -> None:
    # Only these can be deleted. So two commands at a time never delete each other's backup.
    before = bucket.backups()
    with temporary_file() as file:
        machine, summary = take(file)
        new = bucket.add(file, summary, before)
    _describe(bucket.url(new.key), machine, summary)
    if keep is not None:
        own = [one for one in before if one.folder == new.folder]
        for one in [*own, new][:-keep]:
            bucket.delete(one.key)
            click.echo(f"deleted {bucket.url(one.key)}")


def _describe(output: str, machine: StateMachine, summary: Summary) -> None:
    what = f"{sessions(summary.session_count)} of cluster {summary.cluster_id}"
    when = f"entry {summary.applied_index}, {moment(machine.now_ms)}"
    click.echo(f"{output}: {what} as of {when}, {summary.size_bytes / _MIB:.1f} MiB")


# From a running node


def download(
    url: str, output: Path, token_file: Path | None, authority_file: Path | None
) -> tuple[StateMachine, Summary]:
    """Download a copy of a node's state. Raises `BackupError`, `StorageError`, OSError."""
    headers = _headers(token_file)
    with replacing(output) as part:
        part.touch(mode=0o600)  # other users must not read the data of all clients
        asyncio.run(_download(url, headers, authority_file, part))
        return receive(os.fspath(part))


def _check_url(url: str, *, has_authority: bool) -> None:
    """Raises `click.UsageError`."""
    if "://" not in url:
        raise click.UsageError(f"--url {url} has no scheme; write http://{url} or https://{url}")
    try:
        parts = urlsplit(url)
        is_node = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        is_node = False
    if not is_node:
        raise click.UsageError(f"--url {url} is invalid; write a URL like http://127.0.0.1:7601")
    if has_authority and not url.lower().startswith("https:"):
        raise click.UsageError(f"--authority-file requires https, but --url is {url}")


def _headers(path: Path | None) -> dict[str, str]:
    """The headers for the token in a file. Raises OSError and `click.UsageError`."""
    if path is None:
        return {}
    with path.open("rb") as file:
        content = file.read(_TOKEN_BYTES_MAX)
    try:
        token = text_in(content).strip()
    except UnicodeDecodeError:
        token = ""
    if not (token and token.isascii() and token.isprintable()) or " " in token:
        raise click.UsageError(f"--token-file {path} must contain a token and nothing else")
    return {"Authorization": f"Bearer {token}"}


def _context(authority_file: Path | None) -> ssl.SSLContext:
    """Raises OSError and `click.UsageError`."""
    try:
        context = ssl.create_default_context(cafile=authority_file)
    except ssl.SSLError as error:
        raise click.UsageError(
            f"--authority-file {authority_file} has no PEM certificate: {error.reason}"
        ) from error
    if authority_file is not None:
        # Accept the CAs that `openssl req -x509` makes, as `ritornello --ca-file` does.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _reason(error: OSError) -> str:
    """Why a connection failed, without the addresses that asyncio adds."""
    number = error.errno or 0
    if number <= 0 or isinstance(error, ssl.SSLError):  # not errno values
        return error.strerror or str(error)
    return os.strerror(number)


async def _download(
    url: str, headers: dict[str, str], authority_file: Path | None, part: Path
) -> None:
    import aiohttp  # noqa: PLC0415 - no other command needs it

    timeout = aiohttp.ClientTimeout(
        total=None, sock_connect=_CONNECT_TIMEOUT_S, sock_read=READ_TIMEOUT_S
    )
    context = _context(authority_file)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as client,
            client.get(
                url.rstrip("/") + SNAPSHOT,
                headers=headers,
                ssl=context,
                allow_redirects=False,  # do not send the token to another server
            ) as response,
        ):
            if response.status != 200:  # noqa: PLR2004 - OK
                said = await response.content.read(_PROBLEM_BYTES_MAX)
                text = said.decode(errors="replace").strip()
                address = response.headers.get("Location", "").removesuffix(SNAPSHOT)
                if address:
                    text = f"it redirects to {address!a}; use that address"
                raise BackupError(
                    f"{url} responded with {response.status} {response.reason}: {text}"
                )
            with part.open("wb") as file, progress("", response.content_length or 0) as advance:
                async for piece in response.content.iter_chunked(_PIECE_BYTES):
                    file.write(piece)
                    advance(len(piece))
    except aiohttp.ClientConnectorCertificateError as error:
        raise BackupError(f"{url} is not trusted: {error.certificate_error}") from error
    except aiohttp.ClientConnectorError as error:
        raise BackupError(f"cannot connect to {url}: {_reason(error.os_error)}") from error
    except (aiohttp.ClientError, TimeoutError) as error:
        raise BackupError(f"the download from {url} failed: {reason_of(error)}") from error
    except ValueError as error:  # aiohttp raises it for some URLs
        raise BackupError(f"{url!a} is not a valid URL: {error}") from error


async def _report(url: str, token_file: Path | None, authority_file: Path | None) -> None:
    """Tell the cluster that it has a good backup. A download alone does not prove that."""
    import aiohttp  # noqa: PLC0415 - no other command needs it

    try:
        async with aiohttp.ClientSession(headers=_headers(token_file)) as client:
            response = await client.post(
                url.rstrip("/") + _CHECKED,
                ssl=_context(authority_file),
                timeout=aiohttp.ClientTimeout(total=_CONNECT_TIMEOUT_S),
                allow_redirects=False,
            )
            if response.status != HTTPStatus.NOT_FOUND:  # an earlier release
                response.raise_for_status()
    except (aiohttp.ClientError, OSError) as error:
        click.echo(f"warning: cannot report the backup to {url}: {reason_of(error)}", err=True)


# From a disk


def copy(directory: Path, output: Path, *, has_all: bool) -> tuple[StateMachine, Summary]:
    """Back up the disk of a stopped node. Raises `BackupError`, and the errors of `read_node`."""
    found = read_node(directory)
    to_index = found.last_index if has_all else found.log.commit_index
    found.replay(to_index)
    machine, omitted = found.machine, found.last_index - to_index
    if not machine.applied_index:
        raise BackupError(f"{directory} has no data yet, so there is nothing to back up")
    if omitted:
        click.echo(
            f"warning: the backup omits the last {omitted} entries of the journal, which may not "
            "be committed. If this is a cluster of one node, they were acknowledged: repeat the "
            "backup with --uncommitted",
            err=True,
        )
    with replacing(output) as part:
        pieces = machine.capture_everything().pieces()
        index = machine.applied_index
        return write_state(part, found.identity.cluster_id, pieces, index, found.term)


@contextlib.contextmanager
def replacing(output: Path) -> Iterator[Path]:
    """Yield the name of a temporary file, which replaces `output` if there is no error."""
    part = output.with_name(f".{output.name}.{os.getpid()}.part")
    try:
        yield part
        put_in_place(os.fspath(part), os.fspath(output))
    finally:
        for one in output.parent.glob(f"{part.name}*"):
            with contextlib.suppress(OSError):
                one.unlink()
