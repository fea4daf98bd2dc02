"""Holds a process at each of its file operations, with a seccomp filter that notifies this one.

strace's `inject` counts calls per thread, so it cannot select a worker's first sync of a directory
that the main thread has synced before. A preloaded library would miss rustix's direct calls.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass

# The kind of operation, and which arguments are the descriptor and the path. A rename is known by
# its target. Calls that this architecture lacks are left out of the filter.
CALLS: dict[str, tuple[str, int | None, int | None]] = {
    name: (kind, descriptor, path)
    for kind, descriptor, path, names in [
        ("open", None, 0, "open"),
        ("open", 0, 1, "openat"),
        ("stat", 0, 1, "statx newfstatat"),
        ("read", 0, None, "read pread64 readv getdents64"),
        ("lock", 0, None, "flock"),
        ("write", 0, None, "write pwrite64 writev pwritev fallocate sendfile"),
        ("write", 2, None, "copy_file_range"),
        ("truncate", 0, None, "ftruncate"),
        ("touch", 0, None, "utimensat"),
        ("sync", 0, None, "fsync fdatasync"),
        ("mkdir", None, 0, "mkdir"),
        ("mkdir", 0, 1, "mkdirat"),
        ("rename", None, 1, "rename link"),
        ("rename", 2, 3, "renameat renameat2 linkat"),
        ("remove", None, 0, "unlink rmdir"),
        ("remove", 0, 1, "unlinkat"),
    ]
    for name in names.split()
}

# From linux/seccomp.h, linux/filter.h and linux/prctl.h.
RECEIVE, SEND, SET_FLAGS = 0xC0502100, 0xC0182101, 0x40082104
SET_NO_NEW_PRIVS, SET_MODE_FILTER, NEW_LISTENER, SYNC_WAKE_UP, CONTINUE = 38, 1, 8, 1, 1
LOAD, JUMP_IF_EQUAL, RETURN, ALLOW, NOTIFY = 0x20, 0x15, 0x06, 0x7FFF0000, 0x7FC00000
AT_FDCWD = -100

_libc = ctypes.CDLL(None, use_errno=True)
_number = ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name
_calls = {_number(name.encode()): it for name, it in CALLS.items() if _number(name.encode()) >= 0}


@dataclass(frozen=True)
class Operation:
    thread: int
    kind: str
    path: str


# Returns None to run the call, or else its result: 0 or an errno.
Handler = Callable[[Operation], int | None]


def intercept(spawn: Callable[..., None], root: str, handle: Handler) -> Callable[[], None]:
    """Calls `spawn` with a `preexec_fn`, and then `handle` before each operation of the new process
    below `root`.

    Returns a function to call after the process has ended. It raises the error of `handle`, if any.
    """
    receiver, sender = socket.socketpair()
    errors: list[BaseException] = []

    # This runs in the child. A filtered thread of this process could stop while it holds the
    # interpreter's lock, because even malloc opens a file.
    def install() -> None:
        socket.send_fds(sender, [b"."], [_install_filter()])

    def supervise() -> None:
        try:
            with receiver:
                listeners = socket.recv_fds(receiver, 1, 1)[1]
            _supervise(listeners[0], root, handle)
        except BaseException as error:
            errors.append(error)

    def finish() -> None:
        supervisor.join()
        if errors:
            raise errors[0]

    supervisor = threading.Thread(target=supervise, daemon=True)
    supervisor.start()
    with sender:
        spawn(preexec_fn=install)
    return finish


def _install_filter() -> int:
    program = [(LOAD, 0, 0, 0)]
    program += [(JUMP_IF_EQUAL, len(_calls) - at, 0, call) for at, call in enumerate(_calls)]
    program += [(RETURN, 0, 0, ALLOW), (RETURN, 0, 0, NOTIFY)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    _libc.prctl(SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, [1, 0, 0, 0]))
    listener: int = _libc.syscall(_number(b"seccomp"), SET_MODE_FILTER, NEW_LISTENER, header)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter; it needs Linux 5.8")
    # Only faster, and new in Linux 6.6.
    with contextlib.suppress(OSError):
        fcntl.ioctl(listener, SET_FLAGS, SYNC_WAKE_UP)
    return listener


def _supervise(listener: int, root: str, handle: Handler) -> None:
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    with open(listener, "rb", buffering=0):
        while not poller.poll()[0][1] & select.POLLHUP:
            request = bytearray(80)
            try:
                fcntl.ioctl(listener, RECEIVE, request)
            except (FileNotFoundError, InterruptedError):
                continue
            cookie, thread, _, call, _, _, *arguments = struct.unpack("QIIiIQ6Q", request)
            operation = _decode(thread, call, arguments)
            is_ours = operation and f"{operation.path}/".startswith(f"{root}/")
            result = handle(operation) if operation and is_ours else None
            reply = struct.pack("QqiI", cookie, 0, -(result or 0), CONTINUE * (result is None))
            # The process may have been killed meanwhile.
            with contextlib.suppress(FileNotFoundError):
                fcntl.ioctl(listener, SEND, reply)


def _decode(thread: int, call: int, arguments: list[int]) -> Operation | None:
    kind, descriptor_at, path_at = _calls[call]
    path = ""
    try:
        if path_at is not None:
            memory = os.open(f"/proc/{thread}/mem", os.O_RDONLY)
            try:
                path = os.fsdecode(os.pread(memory, 512, arguments[path_at]).partition(b"\0")[0])
            finally:
                os.close(memory)
            if not path:
                return None  # fstat, which does not touch the disk.
            if kind == "open" and arguments[path_at + 1] & (os.O_CREAT | os.O_TRUNC):
                kind = "create"
        if not path.startswith("/"):
            descriptor = AT_FDCWD if descriptor_at is None else arguments[descriptor_at]
            descriptor = ctypes.c_int(descriptor).value
            link = "cwd" if descriptor == AT_FDCWD else f"fd/{descriptor}"
            path = os.path.join(os.readlink(f"/proc/{thread}/{link}"), path)
    except OSError:
        return None  # The arguments are invalid, or the process has ended.
    return Operation(thread, kind, os.path.normpath(path))
