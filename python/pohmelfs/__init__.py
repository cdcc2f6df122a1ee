"""POHMELFS for fsspec: pandas and dask read and write ``pohmelfs://`` paths without a mount."""

from ._filesystem import PohmelFileSystem

__all__ = ["PohmelFileSystem"]
