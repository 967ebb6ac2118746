"""Authentication, authorization, TLS, rate limits and the audit log.

errors        refused clients and invalid files
files         reloads files when they change, without a restart
principals    a client's identity, scope and themes
tokens        makes tokens, and authenticates requests with them
tickets       short-lived replacements for tokens, for web pages
tokens_file   parses the file of tokens
login         authenticates people by the tokens of an OIDC provider
provider      fetches that provider's keys
tls           the front end's certificate
rates         limits the requests of each client
audit         logs administrative acts and refused tokens
repairs       finds the repairs of runs in requests, for the audit log
command       `new-token`: makes a token and its entry for the file

Why only bearer tokens: any HTTP client can send them. Bearer tokens need no clock, no state and no
second server, so a node that starts without its network can still authenticate clients. Only the
login of people depends on a provider.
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
