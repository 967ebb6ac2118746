"""Decompresses request bodies (RFC 9110, 8.4.1).

aiohttp could do this too, but does not notice that a gzip stream is truncated.
"""

import zlib

from multidict import CIMultiDictProxy

from ritornello_api.schemas.problems import bad_request, refusal

_CODINGS = ("gzip", "deflate")

_GZIP_WBITS = 16 + zlib.MAX_WBITS
_GZIP_MAGIC = 0x1F  # the first byte of each gzip stream
_ZLIB_METHOD = 8  # the lower half of a zlib stream's first byte, impossible in raw deflate


def coding_of(headers: "CIMultiDictProxy[str]") -> str | None:
    """The compression of a body, or None. Raises `Refusal`."""
    if "Content-Encoding" not in headers:
        return None
    coding = ", ".join(headers.getall("Content-Encoding")).strip().lower()
    if coding == "identity":
        return None
    coding = coding.removeprefix("x-")  # RFC 9110, 8.4.1.3
    if coding in _CODINGS:
        return coding
    raise refusal(
        "unsupported_media",
        f"Content-Encoding is {coding[:40]!a}; use {' or '.join(_CODINGS)}, or no compression",
    )


def check_empty(headers: "CIMultiDictProxy[str]") -> None:
    """Raise `Refusal` if an empty body claims to be compressed."""
    coding = coding_of(headers)
    if coding is not None:
        Unpacker(coding).end()


class Unpacker:
    """Decompresses one body, piece by piece. A gzip body may consist of several gzip streams."""

    def __init__(self, coding: str) -> None:
        self._coding = coding
        self._is_gzip = coding == "gzip"
        self._stream = zlib.decompressobj(_GZIP_WBITS) if self._is_gzip else None
        self._is_whole = False

    def feed(self, piece: bytes, most: int) -> bytes:
        """Decompress the next piece, but stop soon after `most` bytes of output.

        Raises `Refusal`.
        """
        output = bytearray()
        while piece and len(output) <= most:
            if self._stream is None:  # `deflate` is zlib's format, but many clients omit the header
                is_zlib = piece[0] & 0xF == _ZLIB_METHOD
                self._stream = zlib.decompressobj(zlib.MAX_WBITS if is_zlib else -zlib.MAX_WBITS)
            elif self._is_whole:
                # Only gzip allows another stream after the end of the first.
                if not self._is_gzip or piece[0] != _GZIP_MAGIC:
                    raise bad_request(f"the body continues after its {self._coding} data has ended")
                self._stream = zlib.decompressobj(_GZIP_WBITS)

            try:
                output += self._stream.decompress(piece, most + 1 - len(output))
            except zlib.error as error:
                raise bad_request(
                    f"the body is not valid {self._coding} data; check its Content-Encoding"
                ) from error
            self._is_whole = self._stream.eof
            piece = self._stream.unused_data if self._is_whole else self._stream.unconsumed_tail
        return bytes(output)

    def end(self) -> None:
        """Check that the body is complete. Raises `Refusal`."""
        if not self._is_whole:
            raise bad_request(
                f"the body is truncated: its {self._coding} data has no end; close the compressor "
                "before you send its output"
            )
