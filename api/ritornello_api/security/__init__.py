"""Authentication, authorization, TLS and rate limits.

errors        refused clients and invalid files
files         reloads files when they change, without a restart
principals    a client's identity, scope and themes
tokens        makes tokens, and authenticates requests with them
tickets       short-lived replacements for tokens, for web pages
tokens_file   parses the file of tokens
tls           the front end's certificate
rates         limits the requests of each client

Why only bearer tokens: any HTTP client can send them. Bearer tokens need no clock, no state and no
second server, so a node that starts without its network can still authenticate clients. Only the
login of people depends on a provider: see `ritornello_api.login`.
"""

from ritornello_api.security.errors import Forbidden, Unauthenticated
from ritornello_api.security.files import FileWatch, Watched
from ritornello_api.security.principals import ANYBODY, Principal, Scope
from ritornello_api.security.rates import Rates, address_key
from ritornello_api.security.tickets import Use
from ritornello_api.security.tls import ServerTls
from ritornello_api.security.tokens import Authenticator, NoTokens, Tokens, hash_token, new_token

__all__ = [
    "ANYBODY",
    "Authenticator",
    "FileWatch",
    "Forbidden",
    "NoTokens",
    "Principal",
    "Rates",
    "Scope",
    "ServerTls",
    "Tokens",
    "Unauthenticated",
    "Use",
    "Watched",
    "address_key",
    "hash_token",
    "new_token",
]
