"""The credentials in the URLs, headers and fields of errors are not stored."""

import http.client
import json
import time
from itertools import product

import aiohttp
import h11
import httpx2
import pytest
import requests
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from ritornello.runs.masking import mask_credentials

TOKEN = "aBcD3fGh" * 3
UUID = "123e4567-e89b-12d3-a456-426614174000"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("url: /v1/a?key=s3&n=2 (Caused by", "url: /v1/a?key=***&n=*** (Caused by"),
        ("for url 'https://h/a?sig=s3%3D='.", "for url 'https://h/a?sig=***'."),
        ("'/a?q=two words&key=s3'", "'/a?q=*** words&key=***'"),
        ("https://h/#access_token=s3", "https://h/#access_token=***"),
        ("https://h/?next=/b?key=s3", "https://h/?next=***"),
        ("postgresql+psycopg://app:s3@db:5432/x", "postgresql+psycopg://app:***@db:5432/x"),
        ("redis://:s3@h, amqp://a@b:s@3/x@h", "redis://:***@h, amqp://a@b:***@h"),
        ("mysql://app:12345@h/x?to=a@b", "mysql://app:***@h/x?to=***"),
        ("mysql://app:s?3@h", "mysql://app:***@h"),
        ("https://s3@h/shop.git", "https://***@h/shop.git"),
        ("https://s3:@h/v1", "https://***:@h/v1"),
        ("https://s3:@h/users/a@b", "https://***:***@b"),
        ("'host=db password=s&3' failed", "'host=db password=***' failed"),
        ("password='s 3' host=db", "password='***' host=db"),
        ("jdbc:sqlserver://h;Password=s3;a=b", "jdbc:sqlserver://h;Password=***;a=b"),
        ("UID=app;PWD={s;3};a=b", "UID=app;PWD={***};a=b"),
        (f"https://h/services/T01/B02/{TOKEN}.", "https://h/services/T01/B02/***."),
        ("https://h/webhooks/12/aB3-xY_z9Qw-Er7_tY1-uI0", "https://h/webhooks/12/***"),
        (f"with url: /bot123:{TOKEN}/send (Caused", "with url: /bot123:***/send (Caused"),
        (f"wss://h/v3/{'0f' * 16}?a=b", "wss://h/v3/***?a=***"),
        (f"https://h/{UUID}/fail", "https://h/***/fail"),
        (f"https://h/hooks/{UUID.upper()}@{UUID}/a", "https://h/hooks/***@***/a"),
        (f"with url: /ping/key-{UUID} (Caused", "with url: /ping/*** (Caused"),
        ("open app:s3@tcp(db:3306)/shop: no", "open app:***@tcp(db:3306)/shop: no"),
        ('{"dsn":"app:/s:@3@unix(/run/db)/shop"}', '{"dsn":"app:***@unix(/run/db)/shop"}'),
        ("mysql://app:s3@tcp(db)/shop", "mysql://app:***@tcp(db)/shop"),
        ("{'DB_PASSWORD': b's 3', 'n': 'a'}", "{'DB_PASSWORD': b'***', 'n': 'a'}"),
        ('{"accessToken" : "s3"}', '{"accessToken" : "***"}'),
        ("Config(secret='s3', api_key=\"s'3\")", "Config(secret='***', api_key=\"***\")"),
        ("<QueryDict: {'password1': ['s3']}>", "<QueryDict: {'password1': ['***']}>"),
        ("{ password: 's3', 'pwd': 's3' }", "{ password: '***', 'pwd': '***' }"),
        ('Config{User:"a", Password:"s3"}', 'Config{User:"a", Password:"***"}'),
        ("app:s3@/shop app:s3@cloudsql(p:r:i)/shop", "app:***@/shop app:***@cloudsql(p:r:i)/shop"),
        ("Config(secret=s3, token=7)", "Config(secret=***, token=***)"),
        ("AWS_SECRET_ACCESS_KEY=s/3 aws s3 ls", "AWS_SECRET_ACCESS_KEY=*** aws s3 ls"),
        ("['up', '--api-key=s3', '-v']", "['up', '--api-key=***', '-v']"),
        ("['up', '--db-password', 's 3', '-v']", "['up', '--db-password', '***', '-v']"),
        ("up --api-key='s 3' --private-key=s3", "up --api-key='***' --private-key=***"),
        ("'up --password s3! --token \"s 3\"'", "'up --password *** --token \"***\"'"),
        ("up --password hunter --token island", "up --password *** --token ***"),
        ("mysqldump -u app -ps3 shop", "mysqldump -u app -p*** shop"),
        ("['mariadb', '-P', '1', '-ps 3', 'shop']", "['mariadb', '-P', '1', '-p***', 'shop']"),
        ("sshpass -p s3 ssh -p 22 h", "sshpass -p *** ssh -p 22 h"),
        ("['redis-cli', '-p', '1', '-a', 's3']", "['redis-cli', '-p', '1', '-a', '***']"),
        ("curl -sSu app:s3 h; curl --user='app:s 3' h", "curl -sSu *** h; curl --user='***' h"),
        ("['curl', '-u', 'app:s3', 'h']", "['curl', '-u', '***', 'h']"),
        ("set -e\\ncurl -u app:s3 h", "set -e\\ncurl -u *** h"),
        ("set -e\\nmysql -ps3 shop", "set -e\\nmysql -p*** shop"),
        ("$CURL \\\n  -u\tapp:s3 h", "$CURL \\\n  -u\t*** h"),
        ("['curl',\n '-u',\n 'app:s3']", "['curl',\n '-u',\n '***']"),
        ("curl -Ou a:s1 h --next -U b:s2 g", "curl -Ou *** h --next -U *** g"),
        ("['curl', '--oauth2-bearer', 's3']", "['curl', '--oauth2-bearer', '***']"),
        ("['curl', '-HAuthorization:s3', 'h']", "['curl', '-HAuthorization:***', 'h']"),
        ("['mysql', \"-pa's3\"]", "['mysql', \"-p***\"]"),
        ("mysql '-pa s3' shop", "mysql '-p***' shop"),
        ("mysql '--password=a; s3' shop", "mysql '--password=***' shop"),
        ("curl -u 'app:a'\"'\"'s3' h", "curl -u '***' h"),
        (repr("mysql '-pa'\"'\"'s3' shop \""), repr("mysql '-p***' shop \"")),
        ("Command 'PGPASSWORD=s3 psql' failed", "Command 'PGPASSWORD=*** psql' failed"),
        ("curl --cookie a=1 -U b:s2 -u:s3 h", "curl --cookie *** -U *** -u*** h"),
        (repr(["mysql", "-pa s3\\"]), "['mysql', '-p***']"),
        ("curl --user-agent a -uapp:s3 h", "curl --user-agent a -u*** h"),
        ("redis-cli --pass s3 ping", "redis-cli --pass *** ping"),
        ("mysqldump -h mysql -u root -p's3' shop", "mysqldump -h mysql -u root -p'***' shop"),
        ("mysql --password s3 && mkdir -pv a", "mysql --password *** && mkdir -p*** a"),
        ("mysqldump a | sshpass -ps3 ssh h", "mysqldump a | sshpass -p*** ssh h"),
        ("mysql -p's 3'; curl -u app:\"s 3\"", "mysql -p'***'; curl -u ***"),
        ("['sshpass', '-p', 's 3', 'ssh']", "['sshpass', '-p', '***', 'ssh']"),
        ("up --token bearer s3", "up --token *** ***"),
        ("MYSQL_PWD=s3 password1=None-s3", "MYSQL_PWD=*** password1=***"),
        ("Config(secret=')s3', token=', s3')", "Config(secret='***', token='***')"),
        ("['env', 'DB_PASS=s; 3', 'up']", "['env', 'DB_PASS=***', 'up']"),
        (f"['--private-key=a {TOKEN * 20}']", "['--private-key=***']"),
        ("STRIPE_KEY=s3 DB_PASS='s 3' up", "STRIPE_KEY=*** DB_PASS='***' up"),
        ("{'password': 1234, 'n': 5}", "{'password': ***, 'n': 5}"),
        ("Cookie: a=s3; b=s3\nHost: h", "Cookie: ***\nHost: h"),
        ("['curl', '-H', 'x-api-key: s3', 'h']", "['curl', '-H', 'x-api-key: ***', 'h']"),
        ('{"Private-Token":"s\\"3","n":1}', '{"Private-Token":"***","n":1}'),
        ("[(b'cookie', b's3'), (b'host', b'h')]", "[(b'cookie', b'***'), (b'host', b'h')]"),
        ('[["Cookie","s3"],["X-Api-Key","s3"]]', '[["Cookie","***"],["X-Api-Key","***"]]'),
        (f"hooks.example/services/{TOKEN}", "hooks.example/services/***"),
        (f"found for 'localhost:80/{TOKEN}'", "found for 'localhost:80/***'"),
        (f"unknown url type: '/hooks/{TOKEN}'", "unknown url type: '/hooks/***'"),
        ("rejected Bearer eyJ0.s3-x for h", "rejected Bearer *** for h"),
        (f"control characters. '/{TOKEN}\\n' (found", "control characters. '/***\\n' (found"),
    ],
)
def test_a_credential_is_masked(text, expected):
    assert mask_credentials(text) == mask_credentials(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "no account for anna@example.org. Is R&D=5? x=1",
        "http://h:8080/users/anna@example.org",
        "http://[::1]:80/anna@example.org",
        "ssh://git@h/shop.git",
        "https://h/a?empty=",
        "password==expected, password= host=db PWD=/srv",
        "https://h/orders/1234/report-2026-first-quarter.csv",
        f"order {UUID} has no file /srv/orders/{UUID}.csv",
        'File "/srv/shop/PaymentProcessingService.py", line 3',
        'File ".venv/lib/python3.13/shop/PaymentProcessingService.py", line 3',
        r"http:\/\/h:8080\/users\/anna@example.org",
        "the Bearer token is missing; payment authorization: declined; invalid token: expired",
        "unexpected token: '}'; no secret 'db'; KeyError: 'password'; token == 'a'",
        "{'max_tokens': '5', 'secret_name': 'db', 'key': 'a'}",
        "missing ('password', 'email') in Config(secret='', token=None, user='app')",
        "['up', '--token-file', 'a', '--max-tokens=5']",
        "--token is required, and so is --password --verbose",
        "mkdir -p a; mysql -p shop; docker run -u 1:1; psql --no-password shop",
        "the --password option is required",
        "curl: option -u: requires parameter",
        "Command 'curl -u' returned 2",
        "['mysql', '-p', 'shop'] and 'mysql -p' failed",
        "url 'https://h/a?api_key=' is invalid",
        "no value for 'token=' in the file, see docs",
        'log.info("token=" + token[:4], extra={"user": user})',
        "error: app@tcp(db:3306)/shop and app:@tcp(db:3306)/shop",
        "{'Idempotency-Key': 'order-1', 'missing': ['cookie', 'milk']}",
    ],
)
def test_other_text_stays(text):
    assert mask_credentials(text) == text


@pytest.mark.parametrize("depth", [1, 2, 3])
@pytest.mark.parametrize("quote", [repr, json.dumps])
def test_credentials_are_masked_in_nested_json(quote, depth):
    def nested(password: str, token: str, header: str) -> str:
        urls = [f"https://u:{password}@h/", f"https://{password}@h/", f"https://h/hooks/{token}"]
        body = {"urls": urls, "Authorization": header, "pairs": [["Cookie", header]], "n": "it's"}
        text = json.dumps(body).replace("/", r"\/")
        for _ in range(depth - 1):
            text = quote(text)
        return text

    assert mask_credentials(nested("s3", TOKEN, 'Digest a="s3"')) == nested("***", "***", "***")


@pytest.mark.parametrize(
    "quotes", [(), *product([repr, json.dumps], repeat=2), [repr], [json.dumps]]
)
def test_secret_fields_are_masked_at_each_depth(quotes):
    def nested(secret: str) -> str:
        fields = {"password": secret, "client_secret": secret, "api_key": secret, "user": "app"}
        text = f"{fields} {json.dumps(fields)} Config(secret={secret!r}, user='app')"
        for quote in quotes:
            text = quote(text)
        return text

    assert mask_credentials(nested("s 3")) == nested("***")


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", ["a:", "token", "secret= ", "--", " --token-", "\\", "mysql-", "curl -s"]
)
def test_a_long_text_takes_linear_time(part):
    text = part * (200_000 // len(part)) + " @tcp("  # quadratic time would take minutes
    started = time.process_time()
    assert mask_credentials(text) == text
    assert time.process_time() - started < 10


@pytest.mark.parametrize("url", [f"hooks.example/services/{TOKEN}", f"/services/{TOKEN}"])
def test_a_url_without_a_scheme_is_masked(url):
    with pytest.raises(requests.exceptions.MissingSchema, match=TOKEN) as rejected:
        requests.Request("POST", url).prepare()
    assert TOKEN not in mask_credentials(str(rejected.value))


@pytest.mark.parametrize("name", ["Authorization", "Cookie", "X-Api-Key", "X-Auth-Token"])
def test_headers_are_masked_as_libraries_print_them(name):
    url = URL(f"https://h/hooks/{TOKEN}")
    headers = {name: TOKEN}
    request = aiohttp.RequestInfo(url, "GET", CIMultiDictProxy(CIMultiDict(headers)), url)
    texts = [
        repr(aiohttp.ClientResponseError(request, ())),
        repr(httpx2.Headers(headers).raw),
        repr(requests.Request("GET", str(url), headers).prepare().headers),
    ]

    # A key that was read from a file often ends with a line break.
    value = f"{TOKEN}\n"
    connection = http.client.HTTPConnection("h")
    connection.putrequest("GET", "/")
    for reject in (
        lambda: requests.Request("GET", str(url), {name: value}).prepare(),
        lambda: connection.putheader(name, value),
        lambda: h11.Request(method="GET", target="/", headers=[(name, value)]),
    ):
        with pytest.raises((ValueError, h11.LocalProtocolError)) as rejected:
            reject()
        texts.append(str(rejected.value))

    assert all(TOKEN in text for text in texts)
    assert [text for text in map(mask_credentials, texts) if TOKEN in text] == []


@pytest.mark.parametrize(
    "text", ["user=app passwd='SEKRET'", "AccountName=a;AccountKey=SEKRET==;x=1"]
)
def test_passwords_of_mysql_and_azure_are_masked(text):
    assert "SEKRET" not in mask_credentials(text)
