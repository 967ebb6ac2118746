"""Where a URL sends tasks and its token. Nothing here connects."""

import pytest
from kombu import Connection


def broker_of(url, **settings):
    from ritornello.celery import broker

    return broker.broker_of(Connection(url, **settings), is_secure=False)


@pytest.mark.parametrize(
    ("url", "settings", "nodes"),
    [
        ("ritornello://127.0.0.2", {}, "http://127.0.0.2:7601"),
        ("ritornello://:8;ritornello://:9", {}, "http://127.0.0.1:8 http://127.0.0.1:9"),
        ("ritornello://[::1]:9", {}, "http://[::1]:9"),
        ("ritornello://127.0.0.2", {"ssl": True}, "https://127.0.0.2:7601"),
        ("ritornello://:8;ritornellos://:9", {}, "https://127.0.0.1:8 https://127.0.0.1:9"),
    ],
)
def test_any_request_for_tls_holds_for_all_nodes(url, settings, nodes):
    assert broker_of(url, **settings).urls == tuple(nodes.split())


@pytest.mark.parametrize("login", ["rit_secret", ":rit_secret", "anna:rit_secret"])
def test_a_token_is_used_but_never_shown(login):
    url = f"ritornello://{login}@127.0.0.1"
    broker = broker_of(url)
    assert broker.token == login.rpartition(":")[2]
    assert "rit_secret" not in repr(broker) + Connection(url).as_uri()


def test_the_theme_of_a_long_name_never_changes():
    theme = broker_of("ritornello://127.0.0.1").queue_theme("x" * 61)
    assert theme == f"celery.{'x' * 47}-c508e75f24e2"


@pytest.mark.parametrize("prefix", ["", "ssl_"], ids=["rabbitmq", "redis"])
def test_the_files_for_tls_keep_their_roles(prefix):
    files = {"keyfile": "own.key", "ca_certs": "ca.pem", "certfile": "own.pem"}
    settings = {prefix + name: path for name, path in files.items()}
    assert broker_of("ritornello://127.0.0.1", ssl=settings).tls == ("ca.pem", "own.pem", "own.key")
