"""Makes this Python look like one of macOS. `run` executes it at the start of each process.

The names are from the availability notes in Python's documentation. `multiprocessing` chooses
`spawn` by itself, because of `sys.platform`.
"""

import errno
import fcntl
import os
import re
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
from types import SimpleNamespace

import psutil

MISSING = {
    errno: "EBADE EBADFD EBADR ECOMM EDEADLOCK EKEY.* ENOKEY ENOMEDIUM ENONET EREMOTEIO EUCLEAN",
    fcntl: "DN_.* FICLONE.* F_.ETLEASE F_.ETPIPE_SZ F_.ETSIG F_.*SEAL.* F_NOTIFY F_OFD_.*",
    os: (
        "CLONE_.* EFD_.* MFD_.* O_DIRECT O_LARGEFILE O_NOATIME O_PATH O_RSYNC O_TMPFILE P_PIDFD "
        "POSIX_FADV_.* RWF_.* .*xattr .etres[gu]id copy_file_range eventfd.* fdatasync getrandom "
        "memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_.etaffinity "
        "sched_.etparam sched_.etscheduler setns splice timerfd_.* unshare"
    ),
    resource: "RLIMIT_(MSGQUEUE|NICE|RTPRIO|RTTIME|SIGPENDING) RUSAGE_THREAD prlimit",
    # `selectors` keeps epoll, which stands in for kqueue. Before Python 3.13, it needs two names.
    select: "EPOLL(?!IN|OUT).* POLLMSG POLLRDHUP epoll",
    signal: "SIG(CLD|POLL|PWR|RTMAX|RTMIN|STKFLT) pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: (
        "AF_(NETLINK|PACKET) MSG_(CMSG_CLOEXEC|ERRQUEUE|MORE) SCM_CREDENTIALS SOCK_CLOEXEC "
        "SOCK_NONBLOCK SO_(DOMAIN|MARK|PASSCRED|PEERCRED|PEERSEC|PRIORITY|PROTOCOL) "
        "TCP_(CONGESTION|CORK|DEFER_ACCEPT|INFO|KEEPIDLE|QUICKACK|SYNCNT|USER_TIMEOUT)"
    ),
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
QUEUE_SIZES = {0x5411, 0x894B}  # TIOCOUTQ and SIOCOUTQNSD, which only Linux answers for sockets
FAR_AHEAD = 11  # CLOCK_TAI
SOCKET_PATH_BYTES = 104  # with the zero at its end


def full_fcntl(descriptor, command, argument=0, real=fcntl.fcntl):
    if command == fcntl.F_FULLFSYNC:
        return os.fsync(descriptor) or 0
    return real(descriptor, command, argument)


def weak_fsync(descriptor, real=os.fsync):
    caller = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001 - documented
    assert not caller.startswith("ritornello"), "fsync does not flush the drive on macOS"
    real(descriptor)


def ioctl(descriptor, request, *arguments, real=fcntl.ioctl):
    if request in QUEUE_SIZES:
        raise OSError(errno.ENOTSUP, "Operation not supported on socket")
    return real(descriptor, request, *arguments)


def sysconf(name, real=os.sysconf):
    if name == "SC_PHYS_PAGES":  # as in conda's Python for Intel
        raise ValueError("unrecognized configuration name")
    return real(name)


def with_short_path(real):
    def call(self, address):
        if isinstance(address, str | bytes):
            path = os.fsencode(address)
            if len(path) >= SOCKET_PATH_BYTES:
                raise OSError("AF_UNIX path too long")
            if path.startswith((b"\0", b"/dev/fd/")):
                raise OSError(errno.ENOENT, "No such file or directory")
        return real(self, address)

    return call


def without_dontwait(real):
    return lambda self, data, flags=0: real(self, data, flags & ~socket.MSG_DONTWAIT)


def poll(real=select.poll):
    watched = real()

    def register(descriptor, mask=select.POLLIN | select.POLLPRI | select.POLLOUT):
        if mask:
            watched.register(descriptor, mask)

    return SimpleNamespace(
        register=register, modify=watched.modify, unregister=watched.unregister, poll=watched.poll
    )


def imitate():
    sysconfig.get_config_vars()  # the name of their file has the platform
    psutil.PROCFS_PATH = "/sys/proc"  # it has its own code for macOS, which cannot run here
    sys.platform = "darwin"
    for module, names in MISSING.items():
        for name in filter(re.compile(names.replace(" ", "|")).fullmatch, dir(module)):
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count
    del os.preadv, os.pwritev  # as in a Python that is built for old versions of macOS
    os.sysconf = sysconf
    # Only the first is `time.monotonic`. The others have gone on while the machine has slept.
    time.CLOCK_UPTIME_RAW = time.CLOCK_MONOTONIC
    time.CLOCK_MONOTONIC = time.CLOCK_MONOTONIC_RAW = FAR_AHEAD
    fcntl.F_FULLFSYNC = 51
    fcntl.fcntl, fcntl.ioctl, os.fsync = full_fcntl, ioctl, weak_fsync
    for name in ("bind", "connect", "connect_ex"):
        setattr(socket.socket, name, with_short_path(getattr(socket.socket, name)))
    for name in ("send", "sendall"):
        setattr(socket.socket, name, without_dontwait(getattr(socket.socket, name)))
    select.poll = staticmethod(poll)  # `selectors` keeps it in a class
    sys.modules["_scproxy"] = SimpleNamespace(  # for `urllib`
        _get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False}
    )


if sys.platform == "linux":  # a virtual environment reads its `.pth` files twice
    imitate()
