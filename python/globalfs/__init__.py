"""GlobalFS without a mount: an fsspec file system for ``globalfs://``."""

from ._feed import Change, Feed
from ._files import ReadFile, WriteFile
from ._filesystem import GlobalFileSystem

__all__ = ["Change", "Feed", "GlobalFileSystem", "ReadFile", "WriteFile"]
