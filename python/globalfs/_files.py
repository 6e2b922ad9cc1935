"""Open files."""

from __future__ import annotations

import errno
import io
import os
from typing import TYPE_CHECKING, Any

from ._native import NewFile

if TYPE_CHECKING:
    from types import TracebackType

    from _typeshed import ReadableBuffer, WriteableBuffer

    from ._filesystem import GlobalFileSystem

READ_BUFFER_BYTES = 128 << 10
_WRITE_BYTES = 1 << 20


class _RawReader(io.RawIOBase):
    mode = "rb"

    def __init__(self, fs: GlobalFileSystem, path: str, version: str | None) -> None:
        self.fs, self.name, self._position = fs, path, 0
        self._open(version)

    def _open(self, version: str | None) -> None:
        reader, info = self.fs._connection.reader(self.fs._in_volume(self.name))
        if version not in (None, info["version"]):
            raise OSError(errno.ESTALE, "The file is no longer the version that was asked for", self.name)
        self._reader, self.info, self._pid = reader, info, os.getpid()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: int(self.info["size"])}.get(whence)
        if base is None or base + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.name)
        self._position = base + offset
        return self._position

    def readinto(self, buffer: WriteableBuffer) -> int:
        if self._pid != os.getpid():
            self._open(self.info["version"])
        count = self._reader.read_into(self._position, memoryview(buffer).cast("B"))
        self._position += count
        return count

    def close(self) -> None:
        vars(self).pop("_reader", None)
        super().close()


class ReadFile(io.BufferedReader):
    """Reads one version of a file, even after that is replaced. It can be pickled, and works after a fork."""

    def __init__(
        self, fs: GlobalFileSystem, path: str, version: str | None, buffer_size: int, position: int = 0
    ) -> None:
        raw = _RawReader(fs, path, version)
        raw.seek(position)
        super().__init__(raw, buffer_size)
        self.fs, self.path, self.blocksize, self.details = fs, path, buffer_size, {"name": path, **raw.info}
        self.size: int = raw.info["size"]
        self.version: str = raw.info["version"]
        """For ``if_version`` of a write."""

    def read(self, size: int | None = -1) -> bytes:
        # With its size known, the result is allocated once and filled in place.
        left = max(self.size - self.tell(), 0)
        return super().read(left if size is None or size < 0 else min(size, left))

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return ReadFile, (self.fs, self.path, self.version, self.blocksize, self.tell())


class WriteFile(io.BufferedIOBase):
    """Writes a file that appears, whole and durable, when it is closed. An exception in a ``with`` block discards it."""

    mode = "wb"

    def __init__(
        self, native: NewFile, path: str, exclusive: bool, version: tuple[int, int] | None, length: int
    ) -> None:
        self.path, self.autocommit = path, True
        self._native: NewFile | None = native
        self._exclusive, self._version, self._length = exclusive, version, length
        self._buffer, self._pid, self._is_discarded = bytearray(), os.getpid(), False

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._length

    def write(self, data: ReadableBuffer) -> int:
        if self.closed:
            raise ValueError("write to closed file")
        view = memoryview(data)
        view = view.cast("B") if view.nbytes else memoryview(b"")
        if len(self._buffer) + len(view) < _WRITE_BYTES:
            self._buffer += view
        else:
            self._native = self._send(view)
        self._length += len(view)
        return len(view)

    def _send(self, more: memoryview) -> NewFile:
        """Takes the native file away, so that one with a gap is never published."""
        native, self._native, buffered, self._buffer = self._native, None, self._buffer, bytearray()
        if native is None:
            raise OSError(errno.EBADF, "An earlier write has failed, so the file was discarded", self.path)
        for view in memoryview(buffered), more:
            for start in range(0, len(view), _WRITE_BYTES):
                native.write(view[start : start + _WRITE_BYTES])
        return native

    def close(self) -> None:
        if not self.closed:
            super().close()
            if self.autocommit:
                self.commit()

    def commit(self) -> None:
        """Publishes the file. Outside a transaction, ``close`` does that."""
        super().close()
        if not self._is_discarded:
            self._send(memoryview(b"")).publish(self._exclusive, self._version)

    def discard(self) -> None:
        """Closes the file, and leaves its path as it was."""
        self._native, self._is_discarded = None, True
        super().close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self.discard()

    def __del__(self) -> None:
        # In a child, the file is the parent's to finish.
        if self._pid == os.getpid():
            self.close()


class TextWriteFile(io.TextIOWrapper):
    """As ``WriteFile``, for text."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        file: object = self.buffer
        if error is not None and isinstance(file, WriteFile):
            file.discard()
        self.close()
