"""Reads the annotations of functions one by one, because some may be only for type checkers."""

import inspect
import sys
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, get_type_hints

from ritornello.values.kinds import Kind

# Unlike `inspect.signature`, it accepts names that are not defined, or not yet.
signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def evaluate(annotation: object, call: Callable[..., Any]) -> Kind:
    """Evaluate one annotation of a function. Raises what its expression raises."""
    function = inspect.unwrap(call.func if isinstance(call, partial) else call)
    names = getattr(function, "__globals__", None) or vars(sys.modules[function.__module__])
    only_one = SimpleNamespace(
        __annotations__={"value": annotation},
        __type_params__=getattr(function, "__type_params__", ()),
    )
    return get_type_hints(only_one, names, include_extras=True)["value"]
