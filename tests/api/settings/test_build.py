"""Settings that contradict each other, and the objects that are built from valid ones."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
import trustme

from ritornello_api.security import hash_token, new_token
from ritornello_api.settings import ServerSettings
from ritornello_cluster import Address, Security, TlsFiles
from tests.api.settings.reading import built, names_in, problem, problems, read

Write = Callable[[str], Path]

LOCAL = "a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3"
DISTANT = "a=10.0.0.1:1,b=10.0.0.2:1,c=10.0.0.3:1"
SECRET = b"0123456789abcdef"


def refused(**flags: str | bool) -> str:
    return problem(read(flags))


@pytest.fixture
def secret(tmp_path: Path) -> str:
    path = tmp_path / "secret"
    path.write_bytes(SECRET + b"\n")
    path.chmod(0o600)
    return str(path)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    directory = tmp_path_factory.mktemp("tls")
    authority = trustme.CA()
    files = TlsFiles(directory / "certificate.pem", directory / "key.pem", directory / "ca.pem")
    issued = authority.issue_cert("a", "localhost")
    authority.cert_pem.write_to_path(files.authority)
    issued.private_key_pem.write_to_path(files.key)
    files.key.chmod(0o640)
    for blob in issued.cert_chain_pems:
        blob.write_to_path(files.certificate, append=True)
    return files


# Peers


def test_a_node_finds_its_address_among_its_peers() -> None:
    node = built(node_id="b", node_peers=LOCAL).node
    assert node.bind == Address("127.0.0.1", 2)
    assert list(node.others) == ["a", "c"]


def test_a_node_may_listen_on_another_address() -> None:
    node = built(node_id="b", node_peers=LOCAL, node_bind="127.0.0.9:9").node
    assert node.bind == Address("127.0.0.9", 9)


def test_peers_need_a_port() -> None:
    error = refused(node_id="b", node_peers=LOCAL, node_bind="127.0.0.1:0")
    assert names_in(error) == ["--node-bind", "node.bind", "node.peers"]
    assert built(node_bind="127.0.0.1:0").node.bind == Address("127.0.0.1", 0)


def test_a_node_must_be_among_its_peers() -> None:
    assert names_in(refused(node_peers=LOCAL)) == ["--node-peers", "node.peers", "node.id"]


def test_an_invalid_id_of_a_peer_is_refused() -> None:
    error = refused(node_id="a", node_peers="a=127.0.0.1:1,b/c=127.0.0.1:2,d=127.0.0.1:3")
    assert "node.peers has 'b/c'" in error


def test_a_cluster_may_have_one_member() -> None:
    assert built(node_id="a", node_peers="a=127.0.0.1:1").node.others == {}


# Security between peers


def test_peers_beyond_loopback_need_tls_or_a_secret_unless_insecure_is_set(secret: str) -> None:
    error = refused(node_id="a", node_peers=DISTANT)
    assert names_in(error) == ["--node-peers", "node.insecure", "node.cluster_secret_file"]
    assert "10.0.0.1:1" in error
    assert refused(node_id="a", node_peers=LOCAL, node_bind="0.0.0.0:1").startswith("flag --node-")

    settings = built(node_id="a", node_peers=DISTANT, node_cluster_secret_file=secret)
    assert settings.node.security == Security(secret=SECRET)
    assert settings.warnings == ()

    settings = built(node_id="a", node_peers=DISTANT, node_insecure=True)
    assert settings.node.security == Security(insecure=True)
    (warning,) = settings.warnings
    assert names_in(warning)[0] == "node.insecure"


def test_tls_of_peers_needs_three_files(certificate: TlsFiles) -> None:
    files = {
        "node_tls_certificate_file": str(certificate.certificate),
        "node_tls_key_file": str(certificate.key),
        "node_tls_authority_file": str(certificate.authority),
    }
    settings = built(node_id="a", node_peers=DISTANT, **files)
    assert settings.node.security == Security(tls=certificate)
    assert settings.warnings == ()

    error = refused(node_tls_key_file=str(certificate.key))
    assert names_in(error)[2:] == ["node.tls_certificate_file", "node.tls_authority_file"]
    swapped = files | {"node_tls_key_file": str(certificate.authority)}
    error = refused(node_id="a", node_peers=DISTANT, **swapped)
    assert "node.tls_certificate_file" in names_in(error)
    assert "invalid" in error


def test_an_invalid_secret_is_refused_and_not_shown(tmp_path: Path, secret: str) -> None:
    short, huge = tmp_path / "short", tmp_path / "huge"
    short.write_bytes(b"hush\r\n")
    huge.write_bytes(bytes(1 << 20))
    error = refused(node_cluster_secret_file=str(short))
    assert "4 bytes" in error
    assert "hush" not in error
    assert "65536 bytes" in refused(node_cluster_secret_file=str(huge))
    shown = repr(built(node_cluster_secret_file=secret))
    assert SECRET.decode() not in shown


def test_a_secret_that_others_can_read_causes_a_warning(secret: str) -> None:
    Path(secret).chmod(0o644)
    (warning,) = built(node_cluster_secret_file=secret).warnings
    assert warning.startswith("node.cluster_secret_file is /")
    assert "every user" in warning


@pytest.mark.parametrize("form", [b"%s ", b"\t%s", b"\xef\xbb\xbf%s", b"\xff\xfe%s"])
def test_invisible_bytes_stay_in_a_secret_and_cause_a_warning(secret: str, form: bytes) -> None:
    Path(secret).write_bytes(form % SECRET + b"\r\n")
    settings = built(node_id="a", node_peers=DISTANT, node_cluster_secret_file=secret)
    (warning,) = settings.warnings
    assert "white space" in warning
    assert settings.node.security.secret == form % SECRET


# Files


def test_files_must_exist_and_be_readable(tmp_path: Path) -> None:
    missing = refused(http_tokens_file=str(tmp_path / "no"))
    assert names_in(missing) == ["--http-tokens-file", "http.tokens_file"]
    assert "No such file" in missing
    assert "regular file" in refused(http_tokens_file=str(tmp_path))
    os.mkfifo(tmp_path / "pipe")
    assert "regular file" in refused(http_tokens_file=str(tmp_path / "pipe"))


def test_the_data_directory_cannot_be_a_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    error = refused(node_data_directory=str(file))
    assert names_in(error) == ["--node-data-directory", "node.data_directory"]
    assert refused(node_data_directory=str(file / "data")).endswith("Not a directory")
    fresh = tmp_path / "a" / "b"
    assert built(node_data_directory=str(fresh)).node.data_directory == fresh
    assert not fresh.exists()


# Times and sizes


@pytest.mark.parametrize(
    ("changed", "value", "other", "advice"),
    [
        ("consensus.election_timeout_min_ms", 2000, "consensus.election_timeout_max_ms", 2000),
        ("queue.resend_after_ms", 999, "consensus.election_timeout_max_ms", 1000),
        ("checkpoint.log_bytes", 1 << 30, "checkpoint.log_bytes_max", 1 << 30),
        ("reaper.lease_grace_max_ms", 1, "reaper.lease_grace_ms", 10_000),
        ("http.websocket_frame_bytes", 16 << 20, "http.websocket_send_buffer_bytes", 16 << 20),
    ],
)
def test_a_limit_that_contradicts_another_is_refused(changed, value, other, advice) -> None:
    error = refused(**{changed.replace(".", "_"): str(value)})
    flag = "--" + changed.replace(".", "-").replace("_", "-")
    assert set(names_in(error)) == {flag, changed, other}
    assert f" {advice} or more" in error


def test_the_node_gets_its_times_and_sizes() -> None:
    node = built(
        node_timeout_ms="5000",
        journal_segment_bytes="1048576",
        checkpoint_interval_ms="1000",
        consensus_heartbeat_ms="50",
        queue_intake_operations="7",
        reaper_pulse_ms="20",
    ).node
    assert node.timeout_ms == 5000
    assert node.journal.segment_bytes == 1 << 20
    replica = node.replica
    assert replica.checkpoint.interval_ms == 1000
    assert replica.consensus.heartbeat_ms == 50
    assert replica.queue.intake_operations == 7
    assert replica.pulse_ms == 20


# The front end


def write_tokens(directory: Path) -> Path:
    path = directory / "tokens.toml"
    entry = f'[[tokens]]\nname = "all"\nhash = "{hash_token(new_token())}"\nscopes = ["admin"]\n'
    path.write_text(entry, encoding="utf-8")
    return path


def open_front_end(**more: str | bool) -> ServerSettings:
    return built(http_bind="0.0.0.0:80", **more)


def test_beyond_loopback_the_front_end_needs_tokens_and_tls(
    tmp_path: Path, certificate: TlsFiles
) -> None:
    tokens = write_tokens(tmp_path)
    tls = {
        "http_tls_certificate_file": str(certificate.certificate),
        "http_tls_key_file": str(certificate.key),
    }
    bind = {"http_bind": "0.0.0.0:80"}
    for_tls = {"http.tls_certificate_file", "http.tls_key_file"}
    for flags, missing in (
        (bind, {"http.tokens_file", *for_tls}),
        (bind | tls, {"http.tokens_file"}),
        (bind | {"http_tokens_file": str(tokens)}, for_tls),
    ):
        names = set(names_in(refused(**flags)))
        assert names == {"--http-bind", "http.bind", "http.insecure", *missing}

    settings = open_front_end(**tls, http_tokens_file=str(tokens))
    assert settings.warnings == ()
    assert settings.http.tls_key_file == certificate.key


def test_an_insecure_front_end_causes_warnings(tmp_path: Path) -> None:
    tokens = write_tokens(tmp_path)
    without_tokens, without_tls = open_front_end(http_insecure=True).warnings
    assert "ANYBODY" in without_tokens
    assert "no TLS" in without_tls
    assert open_front_end(http_insecure=True, http_tokens_file=str(tokens)).warnings == (
        without_tls,
    )


def test_on_loopback_the_front_end_needs_no_tokens_or_tls() -> None:
    assert built(http_bind="[::1]:0", http_insecure=True).warnings == ()


def test_tls_of_the_front_end_needs_two_files_that_match(certificate: TlsFiles) -> None:
    path = str(certificate.certificate)
    assert "http.tls_key_file" in names_in(refused(http_tls_certificate_file=path))
    error = refused(http_tls_certificate_file=path, http_tls_key_file=path)
    assert names_in(error)[1:] == ["http.tls_certificate_file", "http.tls_key_file"]
    assert "invalid" in error


def test_invalid_tokens_are_refused_before_the_start(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens.toml"
    tokens.write_text('[[tokens]]\nname = "a"\ntoken = "hush"\n', encoding="utf-8")
    errors = problems(read({"http_tokens_file": str(tokens)}))
    assert errors
    assert all(names_in(one) == ["--http-tokens-file", "http.tokens_file"] for one in errors)
    assert "hush" not in "".join(errors)


def test_every_address_is_checked() -> None:
    both = (Address("127.0.0.1", 1), Address("::1", 1))
    assert built(http_bind="127.0.0.1:1, [::1]:1").http.bind == both
    assert "http.bind is 10.0.0.1:1" in refused(http_bind="127.0.0.1:1,10.0.0.1:1")


def test_two_listeners_need_two_ports() -> None:
    error = refused(node_id="a", node_peers=LOCAL, http_bind="127.0.0.1:1")
    assert names_in(error) == ["--http-bind", "http.bind"]
    assert "peers" in error


def test_an_invalid_value_causes_no_further_errors() -> None:
    """A misspelled address does not cause an error about missing tokens as well."""
    errors = problems(read({"http_bind": "10.0.0.1", "node_peers": "a", "node_id": "a/b"}))
    assert [names_in(one)[0] for one in errors] == ["--http-bind", "--node-peers", "--node-id"]
