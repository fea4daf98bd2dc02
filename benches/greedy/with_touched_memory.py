#!/usr/bin/env python3
"""Runs a command whose memory comes from pages that this machine has already used.

    with_touched_memory.py COMMAND [ARGUMENT...]

A virtual machine may return its free memory to the host. The next use of such a page takes several
times as long as an ordinary page fault, and the guest counts that as the process's CPU time. A case
that allocates much memory would then measure the host instead of the server.

Linux returns only large free blocks to the host, and allocates from the smallest blocks first. This
script writes to many pages, and frees all but evenly spaced ones. The remaining pages prevent the
freed ones from merging into large blocks, so the guest keeps them and the command gets them first.
"""

import mmap
import os
import subprocess
import sys

# Enough for three members with full client budgets, their files' cache, and the clients.
TOUCHED_BYTES_MAX = 3 << 30
# One page of each block stays allocated. On x86-64, the host gets blocks of 512 pages or more.
BLOCK_BYTES = 64 * mmap.PAGESIZE


def touch_free_memory() -> mmap.mmap:
    """Returns the mapping that holds the remaining pages."""
    free_bytes = os.sysconf("SC_AVPHYS_PAGES") * mmap.PAGESIZE
    size = min(TOUCHED_BYTES_MAX, free_bytes // 2) // BLOCK_BYTES * BLOCK_BYTES
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    for offset in range(0, size, mmap.PAGESIZE):
        memory[offset] = 1
    for offset in range(0, size, BLOCK_BYTES):
        memory.madvise(mmap.MADV_DONTNEED, offset + mmap.PAGESIZE, BLOCK_BYTES - mmap.PAGESIZE)
    return memory


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with touch_free_memory():
        sys.exit(subprocess.call(sys.argv[1:]))
