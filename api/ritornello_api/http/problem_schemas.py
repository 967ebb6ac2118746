"""The schemas of errors in the OpenAPI document.

One schema has the fields of all codes, because generated clients could not tell the codes apart.
"""

from typing import get_args

from ritornello_api.http.schemas import REFERENCE, Schema
from ritornello_api.schemas.problems import STATUSES
from ritornello_api.schemas.responses import PhaseName

_TEXT: Schema = {"type": "string"}
_INTEGER: Schema = {"type": "integer", "format": "int64"}
_FLAG: Schema = {"type": "boolean"}


def _describe(**fields: tuple[Schema, str]) -> dict[str, Schema]:
    return {name: schema | {"description": text} for name, (schema, text) in fields.items()}


_ALWAYS = _describe(
    code=(_TEXT | {"enum": sorted(STATUSES)}, "The kind of error."),
    outcome=(
        _TEXT | {"enum": ["not_applied", "unknown"]},
        "`not_applied`: the request was not applied. `unknown`: it may have been applied.",
    ),
    retryable=(_FLAG, "Whether the same request may succeed later."),
    detail=(_TEXT, "A human-readable explanation."),
)
_BY_CODE = _describe(
    retry_after_ms=(_INTEGER | {"minimum": 0}, "How long to wait before retrying."),
    id=(_TEXT, "The session that the error is about."),
    holder=(_TEXT, "With `key_conflict`: the session that has the key."),
    phase=(
        _TEXT | {"enum": sorted((*get_args(PhaseName), "cancelled"))},
        "With `key_conflict` and `wrong_phase`: the session's phase, or `cancelled`.",
    ),
    operation=(
        {"anyOf": [_TEXT, _INTEGER]},
        "What was rejected: a name with `wrong_phase`, a number with `unknown_operation`.",
    ),
    epoch=(_INTEGER, "With `lease_lost`: the epoch in the request."),
    current_epoch=(_INTEGER, "With `lease_lost`: the session's epoch."),
    revision=(_INTEGER, "With `revision_mismatch`: the revision in the request."),
    current=(_INTEGER, "With `revision_mismatch`: the session's revision."),
    count=(_INTEGER, "With `unseen_messages`: how many messages the session has received."),
    theme=(_INTEGER, "With `name_conflict`: the theme's number."),
    name=(_TEXT, "With `name_conflict`: the name that the theme has."),
    limit=(_TEXT, "With `limit_exceeded`: the name of the limit."),
    value=(_INTEGER, "With `limit_exceeded` and `out_of_range`: the rejected value."),
    bound=(_INTEGER, "With `limit_exceeded` and `too_large`: the largest allowed value."),
    size_bytes=(_INTEGER, "With `too_large`: the size of the operation."),
    setting=(_TEXT, "With `out_of_range`: the name of the setting."),
    minimum=(_INTEGER, "With `out_of_range`: the smallest allowed value."),
    maximum=(_INTEGER, "With `out_of_range`: the largest allowed value."),
    was_sent=(_FLAG, "With `timed_out` and `stopping`: whether the request had left the node."),
    waited_ms=(_INTEGER, "With `timed_out`: how long the node has waited."),
    gaps=(
        {"type": "array", "items": {"$ref": REFERENCE.format(name="Gap")}},
        "With `run_not_found`: periods for which this node may lack ended runs.",
    ),
    reason=(_TEXT, "With `no_leader` and `stopping`: the cause."),
)
_OF_DOCUMENT = {
    "type": _TEXT | {"format": "uri", "description": "Contains the code."},
    "title": _TEXT,
    "status": _INTEGER | {"minimum": 400, "maximum": 599},
    "request_id": _TEXT,
}
_OF_TRANSACTION = {
    "position": _INTEGER | {"description": "With `txn_aborted`: the failed operation, from 0."},
    "cause": {"$ref": REFERENCE.format(name="OperationProblem")},
}

PROBLEM_SCHEMAS: dict[str, Schema] = {
    "Problem": {
        "title": "Problem",
        "description": "Why a request failed (RFC 9457). Optional fields depend on the code.",
        "type": "object",
        "properties": _OF_DOCUMENT | _ALWAYS | _BY_CODE | _OF_TRANSACTION,
        "required": [*_OF_DOCUMENT, *_ALWAYS],
    },
    "OperationProblem": {
        "title": "OperationProblem",
        "description": "With `txn_aborted`: why the operation failed.",
        "type": "object",
        "properties": _ALWAYS | _BY_CODE,
        "required": [*_ALWAYS],
    },
}
