"""Request bodies that change settings of the cluster, generated from the table of their ranges."""

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct, structs

from ritornello_api.schemas.problems import bad_request
from ritornello_state.limits import Range

# Numbers in the cluster's log have 64 bits.
_INT_MIN = -(2**63)
_INT_MAX = 2**63 - 1


def settings_type(name: str, ranges: Mapping[str, Range], text: str, **others: Any) -> type[Struct]:  # noqa: ANN401 - types
    """Make the type of a body in which each of these settings is optional.

    Settings are numbers, except those in `others`, which maps names to types. The cluster checks
    the ranges of numbers.
    """
    fields: list[Any] = [
        (setting, others.get(setting, _number(allowed)) | UnsetType, UNSET)
        for setting, allowed in ranges.items()
    ]
    return defstruct(
        name,
        fields,
        namespace={"__doc__": text},
        forbid_unknown_fields=True,
        kw_only=True,
        omit_defaults=True,
    )


def changes_in(body: Struct) -> dict[str, Any]:
    """The settings in a body. Raises `Refusal` if there are none."""
    changes = settings_in(body)
    if not changes:
        raise bad_request(f"send at least one of {', '.join(body.__struct_fields__)}")
    return changes


def settings_in(body: Struct) -> dict[str, Any]:
    """The settings in a body, if any. Raises `Refusal`."""
    settings = {name: value for name, value in structs.asdict(body).items() if value is not UNSET}
    for name, value in settings.items():
        if isinstance(value, int) and not _INT_MIN <= value <= _INT_MAX:
            raise bad_request(f"{name} has more than 64 bits")
    return settings


def _number(allowed: Range) -> Any:  # noqa: ANN401 - a type
    schema = {"minimum": allowed.minimum, "maximum": allowed.maximum, "default": allowed.default}
    return Annotated[int, Meta(description=allowed.reason, extra_json_schema=schema)]
