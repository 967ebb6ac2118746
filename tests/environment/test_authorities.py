"""A certificate authority of a company works everywhere, in each Python."""

import datetime as dt
import socket
import ssl
from dataclasses import replace

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from ritornello_cluster import Security
from ritornello_state.operations import New
from tests.api.commands.disks import run
from tests.api.servers import in_a_thread, server
from tests.cluster.network.certificates import write
from tests.cluster.nodes import running, three_nodes
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


@pytest.fixture
def authority():
    """It states no key usage, as with `openssl req -x509`.

    It is an intermediate without its root, as in the `ca.crt` that cert-manager gets from Vault.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Ours")])
    root = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Root")])
    now = dt.datetime.now(dt.UTC)
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    certificate = (
        x509.CertificateBuilder(root, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(identifier, critical=False)
        .sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return trustme.CA.from_pem(certificate.public_bytes(serialization.Encoding.PEM), key_pem)


@pytest.fixture
def strict_python(monkeypatch):
    """Default contexts are as strict as in Python 3.13, and need a root as in earlier versions."""
    create = ssl.create_default_context

    def strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)


@pytest.mark.usefixtures("strict_python")
def test_commands_accept_it(tmp_path, authority):
    file = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(str(file))
    (tmp_path / "node").mkdir()
    with in_a_thread(server(tmp_path / "node", authority=authority)) as node:
        assert Shell(node.url)("--ca-file", file, "status").status == 0
        words = ("--url", node.url, "--authority-file", file, "--output", tmp_path / "backup.db")
        result = run("backup", *words)
        assert result.exit_code == 0, result.output

        context = ssl.create_default_context(cafile=file)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        with (
            socket.create_connection(("localhost", node.port)) as connection,
            pytest.raises(ssl.SSLCertVerificationError, match="key usage"),
        ):
            context.wrap_socket(connection, server_hostname="localhost")


@pytest.mark.usefixtures("strict_python")
async def test_nodes_accept_it(tmp_path, authority):
    settings = three_nodes(tmp_path)
    files = write(tmp_path, *(one.node_id for one in settings), authority=authority)
    async with running([replace(one, security=Security(files)) for one in settings]) as nodes:
        await nodes[0].submit(New(7))
