"""Starts and calls servers for every test script. `__main__.py` serves shell and JavaScript.

Importing the package creates a temporary directory. When the script exits, also after SIGTERM,
its processes are killed and that directory is removed.
"""

from .cases import argument_parser, equal, run_cases
from .client import Response, b64, open_stream, request
from .cluster import Cluster, Member, Server, member_flags
from .ports import free_port, free_url
from .process import Exited, Process, build_go, enter_namespaces, memory_size, new_directory, run
from .wait import TIMEOUT, eventually

__all__ = [
    "TIMEOUT",
    "Cluster",
    "Exited",
    "Member",
    "Process",
    "Response",
    "Server",
    "argument_parser",
    "b64",
    "build_go",
    "enter_namespaces",
    "equal",
    "eventually",
    "free_port",
    "free_url",
    "member_flags",
    "memory_size",
    "new_directory",
    "open_stream",
    "request",
    "run",
    "run_cases",
]
