"""POHMELFS for fsspec: pandas and dask read and write ``pohmelfs://`` paths without a mount."""

from ._filesystem import PohmelFileSystem
from ._watch import Change, Watch

__all__ = ["Change", "PohmelFileSystem", "Watch"]
