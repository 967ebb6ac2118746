"""Errors for refused clients and invalid files.

Refusal (of ritornello_api.schemas.problems)
├── Unauthenticated     unauthenticated   401   no token, or an unknown one
└── Forbidden           forbidden         403   a known token that does not allow the request

FileError               a file is invalid or unreadable

With an invalid file, the server does not start. A server that is already running continues with the
previous content.

No message contains a token, or a part of one.
"""

from typing import ClassVar

from ritornello_api.schemas.problems import Problem, Refusal


class Unauthenticated(Refusal):
    """The request has no valid token."""

    def __init__(self, detail: str, *, has_token: bool = True) -> None:
        # `WWW-Authenticate` has an error only if the request had a token (RFC 6750, 3).
        challenge = 'Bearer realm="ritornello"' + (', error="invalid_token"' if has_token else "")
        problem = Problem(401, "unauthenticated", "not_applied", retryable=False, detail=detail)
        super().__init__(problem, {"WWW-Authenticate": challenge})


class Forbidden(Refusal):
    """The token does not allow the request."""

    code: ClassVar[str] = "forbidden"

    def __init__(self, detail: str) -> None:
        super().__init__(Problem(403, self.code, "not_applied", retryable=False, detail=detail))


class FileError(Exception):
    """A file is invalid or unreadable. `problems` has a message for each reason."""

    def __init__(self, path: str, *problems: str) -> None:
        super().__init__(f"{path} cannot be used: {'; '.join(problems)}")
        self.path = path
        self.problems = problems
