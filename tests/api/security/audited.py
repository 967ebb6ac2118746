"""The tokens of the tests of the audit log."""

from ritornello_api.security import new_token
from tests.api.security.files import entry

OPS, WORKER = new_token(), new_token()
TOKENS = entry(OPS, "ops", '["admin"]') + entry(WORKER, "worker")
