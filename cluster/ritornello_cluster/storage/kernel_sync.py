"""A sync that the kernel does while the caller goes on.

`os.fdatasync` blocks until the disk has answered. An event loop that calls it hangs with the disk,
and a thread that calls it for the event loop costs several context switches. With Linux's
asynchronous I/O (`man 2 io_submit`), the kernel syncs, and then signals an eventfd: the *bell*.
Python has no functions for it, so this module makes the system calls itself.
"""

import ctypes
import errno
import os
import platform
import struct
import sys

# The numbers of io_setup, io_destroy, io_submit and io_getevents.
_CALLS = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4)}

# From linux/aio_abi.h, for little-endian machines. `iocb`: the operation, the file's descriptor,
# flags and the eventfd. A sync does not use the fields in between.
_IOCB = struct.Struct("=16xH2xI32xII")
_IO_EVENT = struct.Struct("=16xq8x")  # the result
_FDSYNC = 3
_WITH_EVENTFD = 1

_call = ctypes.CDLL(None, use_errno=True).syscall
_call.restype = ctypes.c_long


class KernelSync:
    """Syncs one file at a time."""

    def __init__(self) -> None:
        self.descriptor = -1  # of the file whose sync has begun, but not ended
        self._context = ctypes.c_ulong()  # the kernel's
        self._request = ctypes.create_string_buffer(_IOCB.size)
        self._answer = ctypes.create_string_buffer(_IO_EVENT.size)
        # The arguments of io_submit and io_getevents, or nothing before the first sync.
        self._submit: tuple[object, ...] = ()
        self._get: tuple[object, ...] = ()

    def begin(self, descriptor: int, bell: int) -> bool:
        """Begin to sync a file. Returns False if the system does not support this."""
        if not self._submit and not self._create():
            return False
        _IOCB.pack_into(self._request, 0, _FDSYNC, descriptor, _WITH_EVENTFD, bell)
        if _call(*self._submit) != 1:
            return False
        self.descriptor = descriptor
        return True

    def end(self) -> None:
        """Wait for the sync that has begun, unless its bell has rung. Raises its `OSError`."""
        while (count := _call(*self._get)) != 1:
            if count < 0 and ctypes.get_errno() != errno.EINTR:
                raise OSError(ctypes.get_errno(), "The kernel does not answer")
        self.descriptor = -1
        (result,) = _IO_EVENT.unpack(self._answer)
        if result < 0:
            raise OSError(-result, os.strerror(-result))

    def close(self) -> None:
        """Free the kernel's memory. No sync may be under way."""
        if self._submit:
            _call(ctypes.c_long(_CALLS[platform.machine()][1]), self._context)
            self._submit = ()

    def _create(self) -> bool:
        if sys.platform != "linux" or platform.machine() not in _CALLS:
            return False
        setup, _, submit, get = map(ctypes.c_long, _CALLS[platform.machine()])
        one = ctypes.c_long(1)
        if _call(setup, one, ctypes.byref(self._context)) < 0:
            return False  # for example in a container that forbids it
        requests = (ctypes.c_void_p * 1)(ctypes.addressof(self._request))
        self._submit = (submit, self._context, one, requests)
        self._get = (get, self._context, one, one, self._answer, None)
        return True
