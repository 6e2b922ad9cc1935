"""What a child of test_python.py does. A spawned one imports this module, and so neither pandas nor boto3."""

from typing import Any, BinaryIO


def work(fs: Any, file: BinaryIO, path: str) -> None:
    fs.pipe(path, file.read(3))
