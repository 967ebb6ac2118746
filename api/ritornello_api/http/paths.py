"""Finds the route for a path.

A path is split at its slashes before it is decoded (RFC 3986, 2.2), so a key may contain any
characters, even slashes, if they are percent-encoded. A parameter of a template matches one
segment, which may be empty. Where one template has a parameter, no other may have a literal
segment, so that a key is never mistaken for a literal segment.

Because some proxies decode the slashes in a key, a key also takes the following segments, up to a
literal segment of a template: `/v1/themes/7/keys/a/b/append` has the key `a/b`.
"""

from dataclasses import dataclass, field
from typing import Generic, TypeVar
from urllib.parse import unquote_to_bytes

from ritornello_api.words.problems import bad_request

T = TypeVar("T")

_KEY = "key"


@dataclass(slots=True)
class _Place(Generic[T]):
    """A node in the tree of templates: a segment, with the segments that may follow it."""

    name: str = ""  # name of the parameter, if the segment is one
    following: "dict[str, _Place[T]]" = field(default_factory=dict)
    parameter: "_Place[T] | None" = None
    value: T | None = None


class Paths(Generic[T]):
    """Maps templates such as `/v1/sessions/{id}` to values."""

    def __init__(self) -> None:
        self._root: _Place[T] = _Place()

    def add(self, template: str, value: T) -> T:
        """Map a template to a value, unless it already has one. Returns the template's value."""
        place = self._root
        for segment in template.split("/")[1:]:
            place = self._place(place, segment, template)
        if place.value is None:
            place.value = value
        return place.value

    def _place(self, place: _Place[T], segment: str, template: str) -> _Place[T]:
        if not segment.startswith("{"):
            if place.parameter is not None:
                raise ValueError(f"{template} has a word where another template has a parameter")
            return place.following.setdefault(segment, _Place())
        name = segment.strip("{}")
        if place.following or (place.parameter is not None and place.parameter.name != name):
            raise ValueError(f"{template} has a parameter where another template has a word")
        if place.parameter is None:
            place.parameter = _Place(name)
        return place.parameter

    def find(self, path: str) -> tuple[T, dict[str, str]] | None:
        """Find the template that matches a path, and return its value and the path's parameters.

        Raises `Refusal`.
        """
        place = self._root
        parameters: dict[str, str] = {}
        segments = iter(path.split("/"))
        next(segments)  # skip the empty text before the first slash
        for segment in segments:
            if "%" in segment:
                segment = _decoded(segment)  # noqa: PLW2901 - the same segment, decoded
            parameter = place.parameter
            if parameter is not None:
                parameters[parameter.name] = segment
                place = parameter
            else:
                following = place.following.get(segment)
                if following is not None:
                    place = following
                elif place.name == _KEY:
                    parameters[_KEY] += f"/{segment}"
                else:
                    return None
        return None if place.value is None else (place.value, parameters)


def _decoded(segment: str) -> str:
    try:
        return unquote_to_bytes(segment).decode()
    except UnicodeError as error:
        raise bad_request("the path is not valid UTF-8") from error
