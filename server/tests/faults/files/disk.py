"""Tracks what a power loss may leave of a directory tree.

The model assumes no more than POSIX: a file's contents are durable once the file was synced, and a
name once its directory was synced.
"""

import os
import shutil
import stat
from pathlib import Path
from typing import NamedTuple


class File(NamedTuple):
    # Empty for a sparse file.
    data: bytes = b""
    size: int = 0
    modified_ns: int = 0


# Relative paths, parents first. A directory has no `File`.
Image = tuple[tuple[str, File | None], ...]
# The inodes in a directory, by name.
Entries = dict[str, int]


def write_image(root: Path, image: Image) -> None:
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    for name, file in image:
        if file is None:
            os.mkdir(f"{root}/{name}")
            continue
        with open(f"{root}/{name}", "wb", buffering=0) as output:
            output.write(file.data)
            output.truncate(file.size)
            os.utime(output.fileno(), ns=(file.modified_ns, file.modified_ns))


def read_image(root: Path) -> Image:
    with Disk(root) as disk:
        return disk.synced_image()


class Disk:
    """The durable state of the tree at `root`, which starts as its current state."""

    def __init__(self, root: Path) -> None:
        # Each file is held open, so that its inode is not reused.
        self.descriptors: dict[int, int] = {}
        self.directories: dict[int, Entries] = {}
        self.files: dict[int, File] = {}
        self.root = self._open(str(root))
        self.previous = self._list_all(self.root)
        for inode in list(self.descriptors):
            self._sync(inode)

    def sync(self, path: str) -> None:
        self._sync(self._open(path))

    def synced_image(self) -> Image:
        return self._image(self.directories, self.root)

    def possible_images(self) -> list[Image]:
        """The synced data with none, the newest, and all of the unsynced changes to names.

        The newest changes are those since the last call.
        """
        current = self._list_all(self.root)
        newest = dict(self.directories)
        for inode, entries in current.items():
            before = self.previous.get(inode, {})
            removed = before.keys() - entries.keys()
            kept = {name: it for name, it in newest[inode].items() if name not in removed}
            newest[inode] = kept | dict(entries.items() - before.items())
        self.previous = current
        return [self._image(it, self.root) for it in [self.directories, newest, current]]

    def _open(self, path: str, parent: int | None = None) -> int:
        descriptor = os.open(path, os.O_RDONLY, dir_fd=parent)
        found = os.fstat(descriptor)
        if self.descriptors.setdefault(found.st_ino, descriptor) != descriptor:
            os.close(descriptor)
        elif stat.S_ISDIR(found.st_mode):
            self.directories[found.st_ino] = {}
        else:
            self.files[found.st_ino] = File()
        return found.st_ino

    def _sync(self, inode: int) -> None:
        if inode in self.directories:
            self.directories[inode] = self._list(inode)
            return
        found = os.fstat(self.descriptors[inode])
        data = os.pread(self.descriptors[inode], found.st_size, 0) if found.st_blocks else b""
        self.files[inode] = File(data, found.st_size, found.st_mtime_ns)

    def _list(self, inode: int) -> Entries:
        parent = self.descriptors[inode]
        while True:
            found = {entry.name: entry.inode() for entry in os.scandir(parent)}
            try:
                return {
                    name: it if it in self.descriptors else self._open(name, parent)
                    for name, it in found.items()
                }
            except FileNotFoundError:
                continue  # Another thread's rename or removal was still running.

    def _list_all(self, inode: int) -> dict[int, Entries]:
        found = {inode: self._list(inode)}
        for child in found[inode].values():
            if child in self.directories:
                found |= self._list_all(child)
        return found

    def _image(self, directories: dict[int, Entries], inode: int, prefix: str = "") -> Image:
        image: list[tuple[str, File | None]] = []
        for name, child in sorted(directories.get(inode, {}).items()):
            image.append((prefix + name, self.files.get(child)))
            image += self._image(directories, child, f"{prefix}{name}/")
        return tuple(image)

    def __enter__(self) -> "Disk":
        return self

    def __exit__(self, *_: object) -> None:
        for descriptor in self.descriptors.values():
            os.close(descriptor)
