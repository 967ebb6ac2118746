"""The parts of the log that a history covers, and the gaps between them."""

from collections.abc import Sequence

from msgspec import Struct


class Span(Struct, frozen=True, array_like=True):
    """The ends with `start <= end < stop`, and the cluster's time at both borders."""

    start: int
    stop: int
    start_ms: int
    stop_ms: int

    def cut(self, other: Span) -> Span | None:
        """The part that is in `other` too, if there is one."""
        first = self if self.start >= other.start else other
        last = self if self.stop <= other.stop else other
        if first.start >= last.stop:
            return None
        return Span(first.start, last.stop, first.start_ms, last.stop_ms)

    def before(self, part: Span) -> Span:
        """The beginning of this span, up to `part`. The result may be empty."""
        return Span(self.start, part.start, self.start_ms, part.start_ms)

    def from_start(self) -> Span:
        """This span and everything before it."""
        return Span(0, self.stop, 0, self.stop_ms)


def joined(spans: Sequence[Span], new: Span) -> tuple[Span, ...]:
    """Add a span to ascending spans, and merge those that touch."""
    merged: list[Span] = []
    for span in sorted([*spans, new], key=lambda span: span.start):
        if not merged or span.start > merged[-1].stop:
            merged.append(span)
        elif span.stop > merged[-1].stop:
            merged[-1] = Span(merged[-1].start, span.stop, merged[-1].start_ms, span.stop_ms)
    return tuple(span for span in merged if span.start < span.stop)


def missing(spans: Sequence[Span], whole: Span) -> list[Span]:
    """The parts of `whole` that the ascending `spans` do not cover."""
    borders = [(whole.start, whole.start_ms)]
    for span in spans:
        borders += [(span.start, span.start_ms), (span.stop, span.stop_ms)]
    borders.append((whole.stop, whole.stop_ms))
    between = (
        Span(start, stop, start_ms, stop_ms).cut(whole)
        for (start, start_ms), (stop, stop_ms) in zip(borders[::2], borders[1::2], strict=True)
    )
    return [gap for gap in between if gap is not None]
